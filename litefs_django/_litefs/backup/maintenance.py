"""Snapshots, merging, retention and tests of one database's backup, in a thread of their own."""

from __future__ import annotations

import logging
import threading
import time

from litefs_django._litefs.backup.database_backup import DatabaseBackup
from litefs_django._litefs.backup.restore import NotInBackup, prove
from litefs_django._litefs.backup.store import BackupError, BackupStore, Conflict, DamagedBackup
from litefs_django._litefs.errors import LiteFSError

logger = logging.getLogger("litefs_django.backup")

_INTERVAL = 1.0  # seconds
_MAX_PAUSE = 600.0  # seconds between two attempts after an error
_PROOF_RETRY = 3600.0
# Seconds between two test restores: a day for each GB, at most a week.
_PROOF_INTERVAL = 86400.0
_MAX_PROOF_INTERVAL = 7 * _PROOF_INTERVAL


class Maintenance:
    """Maintains a backup until `stop`."""

    def __init__(self, backup: DatabaseBackup, store: BackupStore) -> None:
        self._backup = backup
        self._store = store
        self._error = ""
        self._proof_error = ""
        self._next_proof = 0.0
        self._conflict: Conflict | None = None
        self._stop = threading.Event()
        threading.Thread(target=self._run, daemon=True).start()

    @property
    def error(self) -> str:
        """The current error, or ""."""
        return self._error or self._proof_error

    def check(self) -> None:
        """Raise Conflict if the backup has to be taken over again."""
        if self._conflict is not None:
            raise self._conflict

    def stop(self) -> None:
        """End after the current step, without waiting for it."""
        self._stop.set()

    def _run(self) -> None:
        pause = 0.0
        while not self._stop.wait(pause):
            try:
                self._backup.maintain()
                self._prove()
                self._error, pause = "", _INTERVAL
            except Conflict as error:
                self._conflict = error
                return
            except BaseException as error:  # even a bug, or a panic of obstore, must not end the maintenance
                if not isinstance(error, LiteFSError | OSError):
                    logger.exception("internal error")
                self._error = str(error) or repr(error)
                pause = min(max(pause, _INTERVAL) * 2, _MAX_PAUSE)

    def _prove(self) -> None:
        """Restore the newest state if it is time for it, and record the result."""
        last, owner = self._backup.last, self._backup.owner
        if last is None or time.monotonic() < self._next_proof:
            return
        interval = min(_MAX_PROOF_INTERVAL, _PROOF_INTERVAL * max(1.0, last.size * last.page_size / 1e9))
        if abs(time.time() - (owner.proved_at or 0.0)) < interval:
            return
        try:
            txid = prove(self._store, lambda done, total: self._raise_if_stopped())
        except Conflict:
            raise
        except BackupError as error:
            self._next_proof = time.monotonic() + _PROOF_RETRY
            self._proof_error = f"The test restore failed: {error}"
            if isinstance(error, DamagedBackup | NotInBackup):
                self._backup.needs_snapshot = True  # so that the next test succeeds
            return
        self._backup.record_proof(txid)
        self._proof_error = ""

    def _raise_if_stopped(self) -> None:
        if self._stop.is_set():
            raise Conflict("This node is no longer the primary.")
