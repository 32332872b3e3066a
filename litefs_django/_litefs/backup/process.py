"""The backup process of one node. While the node is the primary, it stores the transactions of all databases."""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from secrets import token_hex

from litefs_django._litefs.backup.database_backup import BackupOwner, DatabaseBackup, read_owner
from litefs_django._litefs.backup.maintenance import Maintenance
from litefs_django._litefs.backup.process_config import BackupConfig
from litefs_django._litefs.backup.snapshot import take_snapshot
from litefs_django._litefs.backup.status import BackupStatus, StatusFile
from litefs_django._litefs.backup.store import IS_MOUNTED, BackupError, BackupStore, Conflict, database_url
from litefs_django._litefs.databases.mount import LiteFSMount
from litefs_django._litefs.errors import LiteFSError, MountError
from litefs_django._litefs.peers.litefs_api import LiteFSClient
from litefs_django._litefs.system.atomic_file import write_atomically
from litefs_django._litefs.system.log_format import LevelFormatter
from litefs_django._litefs.system.node_file import NodeFile
from litefs_django._litefs.system.paths import exists

logger = logging.getLogger("litefs_django.backup")

_INTERVAL = 1.0  # seconds between two looks for new transactions, each at the beginning of a second
_LAST_COMMIT = 0.02  # seconds in which a commit of the second before becomes visible
_MAX_PAUSE = 60.0  # seconds between two attempts while the storage fails
_LAST_UPLOAD = 10  # seconds after SIGTERM
_NICENESS = 10


def run(config: BackupConfig) -> int:
    """Run until SIGTERM. Then store what is left, and return the exit code."""
    handler = logging.StreamHandler(sys.stdout)
    handler.setFormatter(LevelFormatter("%(message)s"))
    logging.basicConfig(handlers=[handler], level=logging.INFO)
    _lower_priority()
    stop = threading.Event()

    def handle_stop(*args: object) -> None:
        stop.set()
        signal.alarm(_LAST_UPLOAD)  # a storage that does not answer must not keep the process

    signal.signal(signal.SIGTERM, handle_stop)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl+C reaches all processes: the supervisor decides
    status = StatusFile(config.run_path)
    threading.excepthook = _exit_after_error
    threads = [threading.Thread(target=_Database(config, name, status, stop).run) for name in config.databases]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return 0


def _exit_after_error(arguments: threading.ExceptHookArgs) -> None:
    """End the process if one of its threads has died. The supervisor starts a new one."""
    try:
        logger.error("internal error, restarting", exc_info=arguments.exc_value)
    finally:
        os._exit(1)


def _lower_priority() -> None:
    """Let LiteFS and the application run first."""
    os.nice(_NICENESS)
    # If the kernel groups processes by session, the line above has no effect on other sessions (sched(7), autogroup).
    with suppress(OSError):
        Path("/proc/self/autogroup").write_text(str(_NICENESS))


class _Database:
    """Keeps the backup of one database up to date, in a thread of its own."""

    def __init__(self, config: BackupConfig, name: str, status: StatusFile, stop: threading.Event) -> None:
        self._config = config
        self._name = name
        self._status_file = status
        self._stop = stop
        self._status = BackupStatus()
        self._known_url = config.data_path / "backup" / name  # contains the URL to which this node last wrote
        self._mount = LiteFSMount(config.mount_path)
        self._node_file = NodeFile(config.run_path)
        self._backup: DatabaseBackup | None = None
        self._maintenance: Maintenance | None = None
        self._is_interrupted = False  # True if another node may have taken over

    def run(self) -> None:
        pause = _INTERVAL
        while not self._stop.wait(pause):
            try:
                pause = _INTERVAL - time.time() % _INTERVAL + _LAST_COMMIT if self._update() else 0.0
            except BaseException as error:  # even a bug, or a panic of obstore, must not end the backup
                self._close()
                pause = min(max(pause, _INTERVAL) * 2, _MAX_PAUSE)
                if isinstance(error, Conflict):
                    logger.warning("backup of %s: %s", self._name, error)
                    continue
                if not isinstance(error, LiteFSError | OSError):
                    logger.exception("backup of %s: internal error", self._name)
                self._set(replace(self._status, error=str(error) or repr(error)))
        if self._backup is not None:  # LiteFS's files still exist after it has stopped
            with suppress(LiteFSError, OSError):
                self._backup.check_owner()
                while not self._backup.store_new():
                    pass

    def _set(self, status: BackupStatus) -> None:
        if status.error and not self._status.error:
            logger.error("backup of %s: %s", self._name, status.error)
        self._status = status
        self._status_file.set(self._name, status)

    def _close(self) -> None:
        if self._maintenance is not None:
            self._maintenance.stop()
        self._backup = self._maintenance = None

    def _update(self) -> bool:
        """Store new transactions. Return False if there are more."""
        is_primary = self._is_primary()
        if is_primary is None:
            self._is_interrupted = True
            return True
        if not is_primary or self._is_interrupted:
            self._is_interrupted = False
            self._close()
        if not is_primary:
            self._set(BackupStatus())
            return True
        began = int(time.time())
        if self._backup is None or self._maintenance is None:
            store = self._open()
            self._backup = self._take_over(store)
            self._maintenance = Maintenance(self._backup, store)
            logger.info("backup of %s: storing transactions in %s", self._name, self._config.url)
        is_complete = self._backup.store_new(began)
        self._maintenance.check()
        if is_complete and self._backup.last is not None and not self._backup.needs_snapshot:
            proved_at = self._backup.owner.proved_at
            self._set(BackupStatus(began, self._backup.last.last, proved_at, self._maintenance.error))
        elif self._maintenance.error:
            self._set(replace(self._status, error=self._maintenance.error))
        return is_complete

    def _open(self) -> BackupStore:
        """Return the backup's storage. Raise BackupError if this node has written a backup there, and it is gone."""
        url = database_url(self._config.url, self._name)
        if not exists(self._known_url) or self._known_url.read_text("utf-8") != url:
            return BackupStore(url)
        store = BackupStore(url, mkdir=False)
        if read_owner(store) is None:
            raise BackupError(
                f'{url} does not contain the backup any more. {IS_MOUNTED} To begin a new one, set LITEFS["BACKUP"] to '
                "a new URL."
            )
        return store

    def _take_over(self, store: BackupStore) -> DatabaseBackup:
        config = self._config
        ltx = config.data_path / "dbs" / self._name / "ltx"
        cluster = LiteFSClient(config.litefs_url).info().cluster_id
        backup = DatabaseBackup(
            store,
            ltx,
            BackupOwner(config.name, cluster, token_hex(8)),
            config.keep,
            partial(take_snapshot, config.litefs_url, self._name, ltx, config.data_path),
        )
        backup.take_over()
        self._known_url.parent.mkdir(mode=0o700, exist_ok=True)
        write_atomically(self._known_url, store.url)
        return backup

    def _is_primary(self) -> bool | None:
        """Return None while LiteFS does not run, or without a valid lease; False without transactions."""
        try:
            position = self._mount.position(self._name)
            if position is None or not position.txid or not self._mount.is_primary(self._name):
                return False
        except MountError:
            return None
        return True if not self._config.is_raft or self._node_file.has_valid_lease() else None
