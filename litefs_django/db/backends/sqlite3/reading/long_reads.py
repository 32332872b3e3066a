"""Cancels reads that block replication for longer than LITEFS["MAX_REPLICATION_WAIT"], or that block a new primary.

LiteFS applies a replicated transaction, connects to a primary and changes its role only while no connection on this
machine reads from the database (v0.5.14: db.go, TryAcquireWriteLock; store.go, monitorLease). Until then it retries.
Reads on the primary do not block replication.

The thread of `watcher.py` asks LiteFS once per second if replication is blocked, but only while a read has been open
for more than a second.
"""

from __future__ import annotations

import logging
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

from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.errors import LiteFSApiError
from litefs_django._litefs.system.node_file import NodeFile
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.exceptions import ReadCanceled

logger = logging.getLogger("litefs_django.db")

_LONG = 1.0  # seconds after which a read counts as long

# Directories of Django, this app and Python.
_LIBRARIES = tuple(
    f"{path}{os.sep}" for path in (*django.__path__, Path(__file__).parents[4], Path(os.__file__).parent)
)


class OpenReads:
    """The reads of a connection, which the watcher's thread can cancel.

    - `statement_lock`: held while SQLite runs a statement or fetches rows; take it with `run_locked`
    - `cursors`: the time of each cursor's last statement
    - `last_transaction`: time and place (file and line) of its BEGIN
    - `canceled_transaction`: the `last_transaction` at the time of the last cancellation
    - `is_canceling`: True while the watcher cancels reads
    """

    last_transaction: tuple[float, str] = (0.0, "")
    canceled_transaction: tuple[float, str] | None = None
    # The watcher reads this copy of `in_transaction`. With SQLite 3.54, the original blocks the whole process until a
    # running statement ends.
    was_in_transaction = False
    is_canceling = False

    def __init__(self, connection: sqlite3.Connection, database_file: DatabaseFile) -> None:
        self._connection = connection
        self.database_file = database_file
        self.statement_lock = threading.RLock()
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
        settings = self.database_file.settings
        return ReadCanceled(
            f"Canceled a read of database {file.alias!r}: it blocked replication to node "
            f'{settings.cluster.this_name!r} for longer than LITEFS["MAX_REPLICATION_WAIT"] '
            f"({settings.max_replication_wait:g} seconds), or while the cluster had no primary. Use shorter "
            "transactions, or read a copy made with litefs_export.",
            file.alias,
        )

    def long_read(self) -> str | None:
        """Return a description of this connection's oldest read, or None if it is younger than a second."""
        before = time.monotonic() - _LONG
        if self.was_in_transaction and self.canceled_transaction is not self.last_transaction:
            began, place = self.last_transaction
            return f"The transaction began at {place}." if began < before else None
        # In Python 3.11, garbage collection can change the dictionary during the loop.
        for reference, executed in self.cursors.copy().items():
            if executed >= before:
                continue
            cursor = reference()
            if cursor is not None and not cursor.is_canceled:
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
        """Wait for at most a second: in an SQL function, this thread has `statement_lock`, which the watcher needs."""
        deadline = time.monotonic() + 1
        while self.is_canceling and time.monotonic() < deadline:
            time.sleep(0.001)

    def _cancel_reads(self) -> None:
        self.canceled_transaction = self.last_transaction
        self._connection.interrupt()
        while not self.statement_lock.acquire(timeout=0.01):
            self._connection.interrupt()
        try:
            self.canceled_transaction = self.last_transaction  # another transaction may have begun
            for each in list(self.cursors):
                if (cursor := each()) is not None:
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


class LongReads:
    """Cancels the reads of this process on one node."""

    def __init__(self, settings: LiteFSSettings) -> None:
        self._settings = settings
        self._node_file = NodeFile(settings.run_path)
        self._blocked_since: float | None = None

    def check(self, connections: list[OpenReads]) -> None:
        if self._settings.max_replication_wait == math.inf:
            return
        reads = []
        for connection in connections:
            with suppress(sqlite3.ProgrammingError):  # it is closed
                if read := connection.long_read():
                    reads.append((connection, read))
        if not reads or not self._is_replication_blocked():
            self._blocked_since = None
            return
        now = time.monotonic()
        if self._blocked_since is None:
            self._blocked_since = now
        blocked = now - self._blocked_since
        # Without a holder of the lease, this node may be the only one that can become the primary.
        if blocked < self._settings.max_replication_wait and self._node_file.holder() != 0:
            return
        for connection, read in reads:
            alias = connection.database_file.alias
            with suppress(sqlite3.Error):  # the connection has just been closed, or LiteFS has stopped
                connection.cancel_reads()
                logger.warning(
                    "Canceled a read of database %r: it blocked replication for %.1f s. %s", alias, blocked, read
                )

    def _is_replication_blocked(self) -> bool:
        # Most processes never need these modules.
        from litefs_django._litefs.config.generate import ConfigGenerator
        from litefs_django._litefs.peers.litefs_api import LiteFSClient

        try:
            return LiteFSClient(ConfigGenerator(self._settings).local_url).waits_for_readers()
        except LiteFSApiError:
            return False
