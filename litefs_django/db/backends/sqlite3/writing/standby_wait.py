"""Waits until the standby has received what a connection has committed or read (cluster/standby/)."""

import math
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from litefs_django.cluster.standby.received_file import ReceivedFile, State
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.backends.sqlite3.error_handling import LiteFSUnavailable
from litefs_django.db.backends.sqlite3.writing import txids
from litefs_django.db.backends.sqlite3.writing.outcome_wait import PAUSE
from litefs_django.db.backends.sqlite3.writing.wal_index import IndexState, WalIndex
from litefs_django.db.backends.sqlite3.writing.write_locks import open_lock
from litefs_django.db.log import logger
from litefs_django.litefs.transaction_files import is_end_of_wal
from litefs_django.system.errors import MountError
from litefs_django.system.file_lock import commit_lock_path, has_green_threads

# Seconds between two checks if another node has received a commit. It takes about 2 ms.
_SHORTEST_PAUSE = 0.0003
_LONGEST_PAUSE = 0.005
# Seconds of this wait after which a warning is logged.
_SLOW_STANDBY = 5.0
# Seconds for a running commit to get its guessed TXID. After that, a reader asks LiteFS.
_GUESS_TIMEOUT = 0.05

ROLE_LOST = "this node lost the primary role before another one had received it"


class NotOnStandby(Exception):
    """The standby will not confirm the transaction. The argument is the reason."""


class NoStandby(NotOnStandby):
    """There is no standby, and this node must not save alone. It is still the primary."""


def pauses(database_file: DatabaseFile, first: float = _SHORTEST_PAUSE) -> Iterator[float]:
    """Yield the seconds to sleep after each check that has failed."""
    pause = first
    warn_at = time.monotonic() + _SLOW_STANDBY
    while True:
        if time.monotonic() > warn_at:
            warn_at = math.inf
            name = database_file.path.name
            logger.warning("A commit to %s is still waiting for the standby after %g s.", name, _SLOW_STANDBY)
        yield pause
        pause = min(1.5 * pause, _LONGEST_PAUSE)


def wait(database_file: DatabaseFile, is_received: Callable[[], bool]) -> None:
    """Return once `is_received` returns True. There is no timeout: that function raises NotOnStandby instead."""
    for pause in pauses(database_file):
        if is_received():
            return
        time.sleep(pause)


def wait_while_missing(database_file: DatabaseFile, received: ReceivedFile) -> None:
    """Hold a new write back while this primary has no standby, but only until FORWARDING_TIMEOUT after it has lost it.

    Call this without any lock: the next standby may need a copy of the database.
    """
    while (seconds := received.seconds_refusing()) is not None:
        if seconds > database_file.settings.forwarding_timeout or not database_file.has_valid_lease():
            return
        time.sleep(PAUSE)


def is_missing(database_file: DatabaseFile) -> bool:
    """Return True while this primary has no standby, and must not save alone."""
    try:
        return database_file.received_file(database_file.node_file.generation()).state() is State.REFUSING
    except LiteFSUnavailable:  # each statement raises this error, too
        return False


def has_received_all(database_file: DatabaseFile) -> bool:
    """Return True if the standby has the last transaction of this database. Reads the mount."""
    name = database_file.path.name
    try:
        position = database_file.mount.position(name)
        if position is None:
            # Either the database does not exist, or LiteFS has stopped.
            return database_file.mount.device() is not None
        received = database_file.received_file(database_file.node_file.generation())
    except MountError, LiteFSUnavailable:
        return False
    return not position.txid or received.has_received(name, position.txid)


def wait_for_commit(database_file: DatabaseFile, received: ReceivedFile, grant: int, txid: int) -> None:
    """Return once the standby has received this transaction. Raise NotOnStandby."""
    # The lease process wakes this thread, so the pauses can be long. Green threads have to poll.
    first_pause = _SHORTEST_PAUSE if has_green_threads() else _LONGEST_PAUSE
    for pause in pauses(database_file, first=first_pause):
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
        raise NoStandby("no other node has received it, and none is connected")
    return False


class _Guess(NamedTuple):
    """The state of the WAL index after the reads, and its probable TXID."""

    state: IndexState
    txid: int
    deadline: float


class UnconfirmedReads:
    """The transactions that reads on the primary may see, from now until the first call of `are_received`.

    SQLite shows a transaction to readers before LiteFS has committed it, and before the standby has received it.
    `wal_index` is that of a connection that reads. It saves requests to LiteFS.
    """

    def __init__(self, database_file: DatabaseFile, received: ReceivedFile, wal_index: WalIndex | None = None) -> None:
        self.database_file = database_file
        self._received = received
        self._grant = received.grant()
        self._wal_index = wal_index  # until the first check
        self._guess: _Guess | None = None
        self._first_txid: int | None = None  # the last transaction at the first check
        self.txid: int | None = None  # the last one that the reads may have seen, once it is known

    @property
    def must_wait(self) -> bool:
        """False without SYNCHRONOUS_MODE, and once a switchover has passed all transactions on."""
        return bool(self._grant) and not self._received.is_complete(self._grant)

    def are_received(self) -> bool:
        """Return True if each node that could be the next primary has them. Raise NotOnStandby. May read the mount."""
        if not self.must_wait:
            return True
        try:
            if self.txid is None:
                self.txid = self._find_txid()
            return self.txid is not None and is_received(self.database_file, self._received, self._grant, self.txid)
        except NotOnStandby:
            # A switchover also ends the role, but only after it has passed all transactions on.
            if self.must_wait:
                raise
            return True

    def sleep(self, seconds: float) -> None:
        """Sleep until the standby receives more, or for `seconds` if the next check does not depend on that."""
        name = self.database_file.path.name
        txid = self.txid if self._guess is None else self._guess.txid
        if txid is None or has_green_threads() or self._received.has_received(name, txid):
            time.sleep(seconds)
        else:
            self._received.sleep(name, txid, _LONGEST_PAUSE)

    def _find_txid(self) -> int | None:
        """Return the last TXID that the reads may have seen; None while a commit is running that has none yet."""
        file = self.database_file
        try:
            txid = self._look_for_txid()
        except MountError as error:
            raise NotOnStandby(str(error).rstrip(".")) from error
        if self._received.grant() != self._grant or not file.node_file.has_valid_lease():
            raise NotOnStandby(ROLE_LOST)
        generation = file.node_file.generation()
        if file.writes_file(generation).has_ignored_commit(generation):
            raise NotOnStandby("LiteFS has not recorded it")
        return txid

    def _look_for_txid(self) -> int | None:
        wal_index = self._wal_index
        self._wal_index = None
        if wal_index is not None and (state := wal_index.read_state()):
            if not state.frames:
                return txids.find_before_log(self.database_file, wal_index, state)
            self._guess = self._guess_txid(state)
        return self._search_txid() if self._guess is None else self._prove(self._guess)

    def _guess_txid(self, state: IndexState) -> _Guess | None:
        txid = txids.guess_txid(self.database_file, state)
        if txid is None or txids.has_successor(self.database_file, txid):
            return None
        return _Guess(state, txid, time.monotonic() + _GUESS_TIMEOUT)

    def _prove(self, guess: _Guess) -> int | None:
        """Return the guessed TXID once its file proves it. Search for the right one if that does not happen."""
        file = self.database_file
        name = file.path.name
        # Decide this before the proof. The file of a transaction exists before the standby receives it.
        must_exist = self._received.state() is not State.ALONE and self._received.has_received(name, guess.txid)
        is_overdue = must_exist or time.monotonic() > guess.deadline
        if txids.has_led_to(file, guess.txid, guess.state):
            return guess.txid
        if not is_overdue:
            return None
        self._guess = None
        txids.forget(file)
        return self._search_txid()

    def _search_txid(self) -> int | None:
        """Do the same as `_find_txid`, without a guess."""
        file = self.database_file
        txid = file.last_txid()
        if self._first_txid is None:
            self._first_txid = txid
        # Commits run one at a time, so the reads can have seen at most one that had no TXID at the first check.
        if txid > self._first_txid or is_end_of_wal(file.settings.data_path, file.path.name, txid):
            return txid
        if self._is_committing():
            return None
        # A commit may have ended since the first line, so ask again.
        return file.last_txid()

    def _is_committing(self) -> bool:
        """Return True if anybody holds the commit lock."""
        was_free = open_lock(self.database_file, commit_lock_path).run_if_free(lambda: None)
        return not was_free
