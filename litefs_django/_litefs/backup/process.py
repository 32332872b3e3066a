"""The backup process of one node. While the node is the primary, it stores the transactions of all databases."""

from __future__ import annotations

import ctypes
import logging
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial

from litefs_django._litefs.backup.bucket import endpoint_variable
from litefs_django._litefs.backup.cluster_memory import ClusterMemory, place_of
from litefs_django._litefs.backup.database_backup import DatabaseBackup
from litefs_django._litefs.backup.errors import BackupError, Conflict, Refused
from litefs_django._litefs.backup.litestream_format import SECOND
from litefs_django._litefs.backup.maintenance import Maintenance
from litefs_django._litefs.backup.node_record import NodeRecord
from litefs_django._litefs.backup.process_config import BackupConfig
from litefs_django._litefs.backup.snapshot import take_snapshot
from litefs_django._litefs.backup.status_file import BackupStatus, StatusFile
from litefs_django._litefs.backup.store import BackupStore, database_url
from litefs_django._litefs.backup.takeover import Successor, Waiting
from litefs_django._litefs.databases.mount import LiteFSMount
from litefs_django._litefs.errors import LiteFSError, MountError
from litefs_django._litefs.peers.peers import Peers
from litefs_django._litefs.system.log_format import LevelFormatter
from litefs_django._litefs.system.node_file import NodeFile
from litefs_django._litefs.system.priority import add_niceness
from litefs_django._litefs.system.threads import Loop

logger = logging.getLogger("litefs_django.backup")

_INTERVAL = 1.0  # seconds between two looks for new transactions, each at the beginning of a second
_LAST_COMMIT = 0.02  # seconds in which a commit of the second before becomes visible
_MAX_PAUSE = 4.0  # seconds between two attempts while the storage fails: LiteFS deletes its files after RETENTION
_CLUSTER_INTERVAL = 2.0  # seconds between two looks at the other nodes
_ABORT_TIME = 2.0  # seconds for a running upload to be aborted
_LAST_UPLOAD = 10  # seconds after SIGTERM
_NICENESS = 10  # LiteFS and the application run first
_M_MMAP_THRESHOLD, _M_ARENA_MAX = -3, -8

_RIVAL = (
    "Another primary, {node}, has a copy of this database, and wants to write {url}, too. On the one that is the copy, "
    'set LITEFS["BACKUP"] to a new URL.'
)


def run(config: BackupConfig) -> int:
    """Run until SIGTERM. Then store what is left, and return the exit code."""
    handler = logging.StreamHandler(sys.stdout)
    handler.setFormatter(LevelFormatter("%(message)s"))
    logging.basicConfig(handlers=[handler], level=logging.INFO)
    add_niceness(_NICENESS)
    _limit_memory()
    stop = threading.Event()

    def handle_stop(*args: object) -> None:
        stop.set()
        signal.alarm(_LAST_UPLOAD)  # a storage that does not answer must not keep the process

    signal.signal(signal.SIGTERM, handle_stop)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl+C reaches all processes: the supervisor decides
    status = StatusFile(config.run_path)
    threading.excepthook = _exit_after_error
    if variable := endpoint_variable(config.url):
        logger.warning('LITEFS["BACKUP"] has no endpoint, so the backup goes to %s=%s', variable, os.environ[variable])
    cluster = ClusterMemory(
        name=config.name, place=place_of(config.data_path), nodes=None if config.others is None else {}
    )
    peers = Peers({**(config.others or {}), config.name: config.litefs_url}, config.identity)
    Loop("backup-cluster", partial(cluster.update, peers), _CLUSTER_INTERVAL).start().wake()
    databases = [_Database(config, name, cluster, peers, status) for name in config.databases]
    threads = [threading.Thread(target=database.run, args=(stop,)) for database in databases]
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


def _limit_memory() -> None:
    """Keep glibc from holding freed buffers for each thread, which doubles the memory (mallopt(3))."""
    with suppress(AttributeError):  # another C library
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_ARENA_MAX, 1)
        mallopt(_M_MMAP_THRESHOLD, 1 << 20)


class _Database:
    """Keeps the backup of one database up to date, in a thread of its own."""

    def __init__(
        self, config: BackupConfig, name: str, cluster: ClusterMemory, peers: Peers, status: StatusFile
    ) -> None:
        self._config = config
        self._name = name
        self._cluster = cluster
        self._peers = peers
        self._status_file = status
        self._status = BackupStatus()
        self._logged: type | None = None
        self._ltx = config.data_path / "dbs" / name / "ltx"
        self._record = NodeRecord(config.data_path, name, database_url(config.url, name))
        self._mount = LiteFSMount(config.mount_path)
        self._node_file = NodeFile(config.run_path)
        self._successor: Successor | None = None
        self._backup: DatabaseBackup | None = None  # also after this node has lost the role
        self._maintenance: _MaintenanceThread | None = None  # only while this node is the owner
        self._is_interrupted = False  # True if another node may have taken over
        self._replica_at = time.time()  # the last Unix time at which this node was not the primary
        self._primary_until = 0  # the last time at which this node is known to have been the primary

    def run(self, stop: threading.Event) -> None:
        pause = _INTERVAL
        while not stop.wait(pause):
            try:
                pause = _INTERVAL - time.time() % _INTERVAL + _LAST_COMMIT if self._update() else 0.0
            except BaseException as error:  # even a bug, or a panic of obstore, must not end the backup
                pause = min(2 * pause, _MAX_PAUSE) if self._status.error and pause else _INTERVAL
                self._report(error)
        with suppress(LiteFSError, OSError):
            self._finish()

    def _report(self, error: BaseException) -> None:
        # After an error of the storage, the same objects continue, and so does a running snapshot.
        if isinstance(error, Conflict) or not isinstance(error, BackupError):
            self._close()
        if not isinstance(error, LiteFSError | OSError):
            logger.error("backup of %s: internal error", self._name, exc_info=error)
        self._set(replace(self._status, needs_decision=isinstance(error, Refused)), error)

    def _set(self, status: BackupStatus, error: BaseException | None) -> None:
        """Log an error once, as long as it is of the same class."""
        text = "" if error is None else str(error) or repr(error)
        if error is not None and type(error) is not self._logged:
            level = logging.WARNING if isinstance(error, Conflict | Waiting) else logging.ERROR
            logger.log(level, "backup of %s: %s", self._name, text)
        self._status, self._logged = replace(status, error=text), type(error)
        self._status_file.set(self._name, self._status)

    def _close(self) -> None:
        if self._backup is not None:
            self._backup.owner.stop()
        self._maintenance = None

    def _finish(self) -> None:
        """Store what is left. LiteFS's files still exist after it has stopped."""
        backup, maintenance = self._backup, self._maintenance
        if backup is None:
            return
        if maintenance is not None:
            # If no other node can become the primary, no transaction follows in this second.
            until = (int(time.time()) + 1) * SECOND - 1 if self._config.others == {} else self._primary_until
            backup.finish(until)
            self._close()
            maintenance.join(_ABORT_TIME)
        backup.owner.release()

    def _update(self) -> bool:
        """Store new transactions. Return False if there are more."""
        began = int(time.time())
        is_primary = self._is_primary()
        if not is_primary:
            self._replica_at = time.time()
        if is_primary is None:
            self._is_interrupted = True
            return True
        if not is_primary or self._is_interrupted:
            self._is_interrupted = False
            self._close()
        if not is_primary:
            if self._cluster.followed:  # the primary decides now, and this node has its transactions
                self._record.remember(refusal="")
            self._status, self._logged = BackupStatus(), None
            self._status_file.set_replica(self._name)
            return True
        self._primary_until = began * SECOND - 1
        if self._backup is None or self._maintenance is None:
            self._backup, self._maintenance = self._take_over()
        backup, owner = self._backup, self._backup.owner
        is_complete = backup.store_new(began)
        if self._cluster.nodes != owner.mark.nodes:
            owner.update(nodes=self._cluster.nodes)
        error = self._maintenance.error()
        if owner.rival is not None:
            error = Refused(_RIVAL.format(node=owner.rival, url=backup.url))
        status = replace(self._status, needs_decision=owner.rival is not None, unfinished_at=owner.mark.unfinished_at)
        if is_complete and not backup.needs_snapshot:
            status = replace(status, complete_at=began, stored=backup.last.last, proved_at=owner.mark.proved_at)
        self._set(status, error)
        return is_complete

    def _take_over(self) -> tuple[DatabaseBackup, _MaintenanceThread]:
        config = self._config
        if self._successor is None:
            store = BackupStore(database_url(config.url, self._name), mkdir=not self._record.has_written)
            self._successor = Successor(store, self._ltx, self._cluster, self._record)
        self._cluster.update(self._peers)
        backup = self._successor.take_over(self._replica_at)
        logger.info("backup of %s: storing transactions in %s", self._name, config.url)
        snapshot = partial(take_snapshot, config.litefs_url, self._name, self._ltx, config.data_path)
        return backup, _MaintenanceThread(Maintenance(backup, config.keep, snapshot))

    def _is_primary(self) -> bool | None:
        """Return None while LiteFS does not run, or without a valid lease; False without transactions."""
        try:
            position = self._mount.position(self._name)
            if position is None or not position.txid or not self._mount.is_primary(self._name):
                return False
        except MountError:
            return None
        return True if not self._config.is_raft or self._node_file.has_valid_lease() else None


class _MaintenanceThread:
    """Runs the maintenance until its owner has stopped."""

    def __init__(self, maintenance: Maintenance) -> None:
        self._maintenance = maintenance
        self._conflict: Conflict | None = None
        self._loop = Loop("backup-maintenance", self._run, _INTERVAL)
        self._loop.start().wake()

    def _run(self) -> None:
        try:
            self._maintenance.run()
        except Conflict as error:
            self._conflict = error
            self._loop.stop()

    def error(self) -> BackupError | None:
        """Return the current error. Raise Conflict if the backup has to be taken over again."""
        if self._conflict is not None:
            raise self._conflict
        return BackupError(text) if (text := self._maintenance.error) else None

    def join(self, timeout: float) -> None:
        self._loop.wake()
        self._loop.join(timeout)
