"""Cancels reads that block replication for longer than LITEFS["MAX_REPLICATION_WAIT"], or that block all writes.

LiteFS applies a replicated transaction, connects to a primary and changes its role only while no connection on this
machine reads from the database (v0.5.14: db.go, TryAcquireWriteLock; store.go, monitorLease). Until then it retries.
Reads on the primary do not block replication.

The thread of `watcher.py` asks LiteFS once per second if replication is blocked, but only while a read is long. It
also reports such a read to the other readers (`making_room.py`).
"""

import math
import os
import sqlite3
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any
from weakref import ref

import django

from litefs_django.conf.settings import LiteFSSettings
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.log import logger
from litefs_django.exceptions import ReadCanceled
from litefs_django.ipc.readers_file import LONG_READ, ReadersFile
from litefs_django.system.errors import LiteFSApiError
from litefs_django.system.interrupts import run_if_free
from litefs_django.system.waiting import wait_for

# Seconds.
_REPORT = 1.2  # lifetime of a long read's report, which the watcher repeats each second
_MIN_URGENCY = 0.25  # shorter waits cancel no reads: when the primary changes, writes briefly wait for each node
_CANCEL_TIMEOUT = 1.0  # for a new statement to wait until the watcher has canceled the older ones
_CANCEL_PAUSE = 0.001
_INTERRUPT_INTERVAL = 0.01  # an interrupt has no effect on a statement that begins after it

# Directories of Django, this app and Python.
_LIBRARIES = tuple(
    f"{path}{os.sep}" for path in (*django.__path__, Path(__file__).parents[4], Path(os.__file__).parent)
)


class OpenReads:
    """The reads of a connection, which the watcher's thread can cancel. All times are values of time.monotonic().

    The connection's statements update `last_transaction`, `was_in_transaction` and `cursors`. Only the watcher writes
    `canceled_transaction` and `is_canceling`.
    """

    # The time and the place (file and line) of the last BEGIN. Each transaction gets a new tuple, which identifies it.
    last_transaction: tuple[float, str] = (0.0, "")
    # The `last_transaction` at the last cancellation. So a transaction is canceled while both are the same object.
    canceled_transaction: tuple[float, str] | None = None
    # The watcher reads this copy of `in_transaction`. With SQLite 3.54, the original blocks the whole process until a
    # running statement ends.
    was_in_transaction = False
    # True while the watcher cancels reads.
    is_canceling = False

    def __init__(self, connection: sqlite3.Connection, database_file: DatabaseFile) -> None:
        self._connection = connection
        self.database_file = database_file
        # Held while SQLite runs a statement or fetches rows. Take it with `run_locked`.
        self.statement_lock = threading.RLock()
        # The time of each open cursor's last statement.
        self.cursors: dict[ref[Any], float] = {}
        # The callback for a deleted cursor. Its entry may be gone: a copy of `cursors` keeps the reference alive.
        cursors = self.cursors
        self.forget_cursor: Callable[[ref[Any]], object] = lambda cursor: cursors.pop(cursor, None)

    def begin_transaction(self) -> None:
        self.last_transaction = time.monotonic(), _place(sys._getframe(1))

    def note_transaction(self) -> None:
        self.was_in_transaction = self._connection.in_transaction

    def raise_if_canceled(self) -> None:
        if self.canceled_transaction is self.last_transaction and self._connection.in_transaction:
            raise self.as_canceled()

    def raise_if_interrupted(self, error: sqlite3.Error) -> None:
        """Raise ReadCanceled if SQLite raised `error` because the watcher canceled the statement."""
        if self.canceled_transaction is not None and getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_INTERRUPT:
            raise self.as_canceled() from error

    def as_canceled(self) -> ReadCanceled:
        file = self.database_file
        settings = file.settings
        return ReadCanceled(
            f"Canceled a read of database {file.alias!r}: it blocked replication to node "
            f'{settings.cluster.this_name!r} for longer than LITEFS["MAX_REPLICATION_WAIT"] '
            f"({settings.max_replication_wait:g} seconds), or while all writes waited for this node. Use shorter "
            "transactions, or read a copy made with litefs_export.",
            file.alias,
        )

    def is_reading(self) -> bool:
        """True in a transaction, or if a cursor may have rows left."""
        if self.was_in_transaction:
            return True
        # A cursor has a description from its first result until it is closed.
        return any(cursor.description and cursor.has_rows_left is not False for cursor, _ in self._open_cursors())

    def reading_since(self) -> float:
        """Return the time at which the oldest read began that is surely running; infinity without one.

        A report of a long read ends the pauses of other readers, so a cursor that is merely open does not count.
        """
        if self.was_in_transaction and self.canceled_transaction is not self.last_transaction:
            began, _ = self.last_transaction
            return began
        cursors = self._open_cursors()
        times = [executed for cursor, executed in cursors if cursor.has_rows_left]
        is_idle = run_if_free(self.statement_lock, lambda: None)
        if cursors and not is_idle:
            # A statement is running, which began no later than the newest one.
            times.append(max(executed for _, executed in cursors))
        return min(times, default=math.inf)

    def _open_cursors(self) -> list[tuple[Any, float]]:
        """Return the cursors that are not canceled, with the time of their last statement."""
        found = []
        # Garbage collection can change the dictionary during the loop.
        for reference, executed in self.cursors.copy().items():
            cursor = reference()
            if cursor is not None and not cursor.is_canceled:
                found.append((cursor, executed))
        return found

    def describe_long_read(self) -> str | None:
        """Return a description of this connection's oldest read, or None if it is younger than LONG_READ.

        Unlike in `reading_since`, each open cursor counts: it may hold the lock. `_cancel_fetch` finds that out.
        """
        before = time.monotonic() - LONG_READ
        if self.was_in_transaction and self.canceled_transaction is not self.last_transaction:
            began, place = self.last_transaction
            return f"The transaction began at {place}." if began < before else None
        if any(executed < before for _, executed in self._open_cursors()):
            return "The query was outside of a transaction."
        return None

    def cancel_reads(self) -> None:
        """Release SQLite's locks. The next statement in the transaction, or the next fetch, raises ReadCanceled."""
        self.is_canceling = True
        try:
            self._cancel_reads()
        finally:
            self.is_canceling = False

    def wait_for_cancellation(self) -> None:
        """Wait only briefly: in an SQL function, this thread has `statement_lock`, which the watcher needs."""
        wait_for(lambda: not self.is_canceling, _CANCEL_TIMEOUT, _CANCEL_PAUSE)

    def _cancel_reads(self) -> None:
        # Set this before the interrupt, so that `raise_if_interrupted` turns SQLite's error into ReadCanceled.
        self.canceled_transaction = self.last_transaction
        self._connection.interrupt()
        while not self.statement_lock.acquire(timeout=_INTERRUPT_INTERVAL):
            self._connection.interrupt()
        try:
            self.canceled_transaction = self.last_transaction  # another transaction may have begun
            for reference in list(self.cursors):
                cursor = reference()
                if cursor is not None:
                    self._cancel_fetch(cursor)
            if self._connection.in_transaction:
                execute = sqlite3.Cursor(self._connection).execute
                execute("ROLLBACK")
                # The application still runs its COMMIT or ROLLBACK. BEGIN alone takes no lock.
                execute("BEGIN")
        finally:
            self.statement_lock.release()

    def _cancel_fetch(self, cursor: Any) -> None:
        self._connection.interrupt()
        try:
            # SQLite raises an error only if there are more rows, and then releases the cursor's lock.
            sqlite3.Cursor.fetchone(cursor)
        except sqlite3.OperationalError:
            cursor.is_canceled = True


def _place(frame: FrameType) -> str:
    """Return file and line of the innermost call in the project's own code."""
    # Each BEGIN gets here, and each use of `f_code` calls the audit hooks.
    while str(frame.f_globals.get("__file__")).startswith(_LIBRARIES):
        caller = frame.f_back
        if caller is None:
            break
        frame = caller
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


def _readers_file(file: DatabaseFile) -> ReadersFile:
    return file.readers_file(file.node_file.generation())


def _do_writes_wait(file: DatabaseFile) -> bool:
    """Return True if the cluster can save nothing until this node's LiteFS gets its lock."""
    return _readers_file(file).seconds_urgent() > _MIN_URGENCY


class LongReads:
    """Cancels the reads of this process on one node."""

    def __init__(self, settings: LiteFSSettings) -> None:
        self._settings = settings
        # The time.monotonic() since which each check has found both a long read and blocked replication.
        self._blocked_since: float | None = None

    def report(self, connections: list[OpenReads]) -> float:
        """Tell the other readers about a long read. Return the seconds until the next read becomes long."""
        now = time.monotonic()
        seconds = math.inf
        for connection in connections:
            left = connection.reading_since() + LONG_READ - now
            if left > 0:
                seconds = min(seconds, left)
            else:
                _readers_file(connection.database_file).report_futile_pause(_REPORT)
        return seconds

    def check(self, connections: list[OpenReads]) -> None:
        """Cancel the long reads of these connections if they have blocked replication for too long, or all writes."""
        if self._settings.max_replication_wait == math.inf:
            return
        reads = []
        for connection in connections:
            with suppress(sqlite3.ProgrammingError):  # it is closed
                if read := connection.describe_long_read():
                    reads.append((connection, read))
        if not reads or not self._is_replication_blocked():
            self._blocked_since = None
            return
        now = time.monotonic()
        if self._blocked_since is None:
            self._blocked_since = now
        blocked = now - self._blocked_since
        if blocked >= self._settings.max_replication_wait:
            reason = f"it blocked replication for {blocked:.1f} s"
        elif _do_writes_wait(connections[0].database_file):
            reason = "all writes waited for this node"
        else:
            return
        for connection, read in reads:
            alias = connection.database_file.alias
            with suppress(sqlite3.Error):  # the connection has just been closed, or LiteFS has stopped
                connection.cancel_reads()
                logger.warning("Canceled a read of database %r: %s. %s", alias, reason, read)

    def _is_replication_blocked(self) -> bool:
        # Most processes never need these modules.
        from litefs_django.cluster.peers.peers import local_litefs_url
        from litefs_django.litefs.api import LiteFSClient

        try:
            return LiteFSClient(local_litefs_url(self._settings)).waits_for_readers()
        except LiteFSApiError:
            return False
