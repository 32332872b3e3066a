"""Waits until the standby has received what a connection has committed or read (_litefs/synchronous/)."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator

from litefs_django._litefs.databases.transaction_files import is_end_of_wal
from litefs_django._litefs.errors import MountError
from litefs_django._litefs.synchronous.received_file import ReceivedFile, State
from litefs_django._litefs.system.file_lock import commit_lock_path, has_green_threads
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.backends.sqlite3.writing.write_locks import open_lock

logger = logging.getLogger("litefs_django.db")

# Seconds between two checks if another node has received a commit. It takes about 2 ms.
_SHORTEST_PAUSE, _LONGEST_PAUSE = 0.0003, 0.005
# Seconds of this wait after which a warning is logged.
_SLOW_STANDBY = 5.0

ROLE_LOST = "this node lost the primary role before another one had received it"


class NotOnStandby(Exception):
    """The standby will not confirm the transaction. The argument is the reason."""


def pauses(database_file: DatabaseFile, first: float = _SHORTEST_PAUSE) -> Iterator[float]:
    """Yield the seconds to sleep after each check that has failed."""
    pause, warn_at = first, time.monotonic() + _SLOW_STANDBY
    while True:
        if time.monotonic() > warn_at:
            warn_at = math.inf
            name = database_file.path.name
            logger.warning("A commit to %s is still waiting for the standby after %g s.", name, _SLOW_STANDBY)
        yield pause
        pause = min(1.5 * pause, _LONGEST_PAUSE)


def wait(database_file: DatabaseFile, is_received: Callable[[], bool]) -> None:
    for pause in pauses(database_file):
        if is_received():
            return
        time.sleep(pause)


def wait_for_commit(database_file: DatabaseFile, received: ReceivedFile, grant: int, txid: int) -> None:
    """Return once `is_received` returns True. The lease process wakes this thread, except in earlier versions."""
    for pause in pauses(database_file, first=_SHORTEST_PAUSE if has_green_threads() else _LONGEST_PAUSE):
        if is_received(database_file, received, grant, txid):
            return
        received.sleep(database_file.path.name, txid, pause)


def is_received(database_file: DatabaseFile, received: ReceivedFile, grant: int, txid: int) -> bool:
    """Return True if each node that could be the next primary has the transaction. Raise NotOnStandby."""
    # In a later grant, the TXID can belong to another transaction.
    if received.has_received(database_file.path.name, txid) and received.grant() == grant:
        return True
    if received.grant() != grant or not database_file.node_file.has_valid_lease():
        raise NotOnStandby(ROLE_LOST)
    if received.state() is State.REFUSING:
        raise NotOnStandby("no other node has received it, and none is connected")
    return False


class UnconfirmedReads:
    """The transactions that reads on the primary may see, from now until the first call of `are_received`.

    SQLite shows a transaction to readers before LiteFS has committed it, and before the standby has received it.
    """

    def __init__(self, database_file: DatabaseFile, received: ReceivedFile) -> None:
        self.database_file = database_file
        self._received = received
        self._grant = received.grant()
        self._first_txid: int | None = None  # the last transaction at the first check
        self._txid: int | None = None  # the last one that the reads may have seen

    @property
    def must_wait(self) -> bool:
        """False without SYNCHRONOUS_MODE, and once a switchover has passed all transactions on."""
        return bool(self._grant) and not self._received.is_complete(self._grant)

    def are_received(self) -> bool:
        """Return True if each node that could be the next primary has them. Raise NotOnStandby. May read the mount."""
        if not self.must_wait:
            return True
        try:
            if self._txid is None:
                self._txid = self._find_txid()
            return self._txid is not None and is_received(self.database_file, self._received, self._grant, self._txid)
        except NotOnStandby:
            if self.must_wait:
                raise
            return True

    def _find_txid(self) -> int | None:
        """Return the last TXID that the reads may have seen; None while a commit is running that has none yet."""
        file = self.database_file
        try:
            txid = file.last_txid()
            self._first_txid = txid if self._first_txid is None else self._first_txid
            is_known = txid > self._first_txid or is_end_of_wal(file.settings.data_path, file.path.name, txid)
            if not is_known and (is_known := not self._is_committing()):
                txid = file.last_txid()
        except MountError as error:
            raise NotOnStandby(str(error).rstrip(".")) from error
        if self._received.grant() != self._grant or not file.node_file.has_valid_lease():
            raise NotOnStandby(ROLE_LOST)
        generation = file.node_file.generation()
        if file.writes_file(generation).has_ignored_commit(generation):
            raise NotOnStandby("LiteFS has not recorded it")
        return txid if is_known else None

    def _is_committing(self) -> bool:
        return not open_lock(self.database_file, commit_lock_path).run_if_free(lambda: None)
