"""Stores the id of a forwarded request in the same transaction as its changes (../DESIGN.md, "Request ids").

After a failure, the next primary can then tell if the request is saved, and two runs of it can never both commit.
"""

from __future__ import annotations

import os
import secrets
import sqlite3
import time
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from litefs_django._litefs.config.settings import DIRECTORIES_DATABASE
from litefs_django._litefs.system.interrupts import run_locked, run_with_cleanup
from litefs_django.db.backends.sqlite3.connection_state import Counters
from litefs_django.db.backends.sqlite3.error_handling import is_cache_write, written_table
from litefs_django.db.backends.sqlite3.introspection import REQUESTS_TABLE
from litefs_django.db.backends.sqlite3.sql_parser import StatementKind, classify_sql
from litefs_django.db.backends.sqlite3.writing.failures import as_unknown_outcome
from litefs_django.db.backends.sqlite3.writing.transaction import Transaction
from litefs_django.db.current_request import Marker, RequestState

T = TypeVar("T")

# Seconds in which a request can commit with its id. The id is deleted after twice as long, because clocks differ.
LIFETIME = 3600

# Rows in these tables only accompany a visitor's changes: the cookie or the row that refers to them may be missing.
_SIDE_TABLES = {"django_session", "litefs_files_mediafile", "litefs_files_chunk"}

_TIME_DIGITS = 11
_TABLE = f"main.{REQUESTS_TABLE}"
# Without a rowid, an insert does not change last_insert_rowid().
_CREATE = f"CREATE TABLE {_TABLE} (key text PRIMARY KEY, is_repeated bool NOT NULL, is_saved bool) WITHOUT ROWID"
# A run can store its marker again. For the other run's marker, CASE gives NULL, and the statement fails.
_INSERT = f"""
    INSERT INTO {_TABLE} VALUES (?, ?, ?) ON CONFLICT (key) DO UPDATE SET
        is_repeated = CASE is_repeated WHEN excluded.is_repeated THEN is_repeated END,
        is_saved = is_saved OR excluded.is_saved
"""
# The limit keeps the first write after a quiet night short.
_DELETE = f"DELETE FROM {_TABLE} WHERE key IN (SELECT key FROM {_TABLE} WHERE key < ? LIMIT 200)"

# A marker for each forwarded request that this process has not finished. The commits of other threads store them.
unfinished: set[Marker] = set()
os.register_at_fork(after_in_child=unfinished.clear)


def new_id() -> str:
    """Return an id that begins with the time, so that new rows share a page, and old ones are easy to find."""
    return _encode_time(time.time()) + secrets.token_hex(7)


def _encode_time(seconds: float) -> str:
    return f"{int(seconds * 1000):0{_TIME_DIGITS}x}"


def _time_of(request_id: str) -> float:
    return int(request_id[:_TIME_DIGITS], 16) / 1000


def is_expired(request_id: str) -> bool:
    """Return True if the id may have been deleted, so that its absence proves nothing."""
    return time.time() > _time_of(request_id) + LIFETIME


def markers_for(request: RequestState | None, alias: str, *, has_saved_rows: bool = False) -> list[Marker]:
    """Return the markers for a commit of this request; it is None in other threads, and in a streaming response."""
    if alias == DIRECTORIES_DATABASE.alias:
        # Each change of a shared file already stores an id of its own (directories/calls.py).
        return []
    if request is None or (request.is_call and not request.id):
        # Any unfinished request may have caused this commit, so none of them may run again.
        return [marker for marker in unfinished.copy() if not is_expired(marker.key)]
    # A long view may go on. Its first commit has shown that no other run has saved anything, and none can begin now.
    if not request.id or (request.written and is_expired(request.id)):
        return []
    return [request.marker(has_saved_rows=has_saved_rows)]


def is_side_write(sql: str) -> bool:
    """Return True if the statement stores a cache entry, a session or an upload."""
    return written_table(sql) in _SIDE_TABLES or is_cache_write(sql)


def find_markers(database: Any, request_id: str) -> list[Marker]:
    """Return the markers of a request in the database of this DatabaseWrapper."""
    with database.cursor() as cursor:
        cursor.execute("SELECT 1 FROM main.sqlite_master WHERE name = %s", [REQUESTS_TABLE])
        if not cursor.fetchall():
            return []
        # All keys that begin with the id.
        cursor.execute(f"SELECT * FROM {_TABLE} WHERE key BETWEEN %s AND %s", [request_id, f"{request_id}~"])
        return [Marker(*row) for row in cursor.fetchall()]


def store(connection: sqlite3.Connection, counters: Counters, marker: Marker) -> None:
    """Add the marker to the open transaction. Raise IntegrityError if another run has committed, or may have."""
    if is_expired(marker.key):
        raise sqlite3.IntegrityError("The request's id has expired.")
    cursor = sqlite3.Cursor(connection)
    total = counters.total_changes()
    try:
        try:
            cursor.execute(_INSERT, marker)
        except sqlite3.OperationalError as error:
            # SQLite has no code of its own for a missing table.
            if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
                raise
            cursor.execute(_CREATE)
            cursor.execute(_INSERT, marker)
        if counters.total_changes() == total:
            raise sqlite3.OperationalError(f"The connection's authorizer ignores {REQUESTS_TABLE}.")
        # One request in sixteen removes old ids.
        if marker.key.endswith("0"):
            cursor.execute(_DELETE, [_encode_time(_time_of(marker.key) - 2 * LIFETIME)])
    finally:
        # The site must not see these rows in total_changes().
        counters.offset += total - counters.total_changes()


class MarkedCommits:
    """Adds the markers to each commit of a connection that changes something.

    `wrap` sees each statement but plain reads. It notes the writes, and makes a COMMIT store the markers first. A write
    in autocommit mode would leave no moment for that, so it gets a transaction of its own.

    A *main write* changes rows, and is no side write (`is_side_write`). Only with one does a marker say "saved".
    """

    def __init__(self, transaction: Transaction, counters: Counters, statement_lock: Any, alias: str) -> None:
        # True while a single statement runs in a transaction that the site has not begun.
        self.has_own_transaction = False
        self._transaction = transaction
        self._connection = transaction.connection
        self._counters = counters
        self._statement_lock = statement_lock
        self._alias = alias

        # The rest describes the current transaction.
        # total_changes() at its beginning.
        self._changes_before = 0
        # True after DDL or a blob, which total_changes() does not count.
        self._has_uncounted_write = False
        self._has_main_write = False
        # total_changes() before the last write, if that may be a main write. `_check_last_write` decides that.
        self._changes_before_main_write: int | None = None

    def wrap(
        self, kind: StatementKind, sql: str, statement: Callable[[], T], request: RequestState | None
    ) -> Callable[[], T]:
        """Return the function to run in place of `statement`. `sql` is "" for a backup or a blob."""
        if not markers_for(request, self._alias):
            return statement
        if not self._connection.in_transaction:
            self._changes_before = self._counters.total_changes()
            self._has_uncounted_write = False
            self._has_main_write = False
            self._changes_before_main_write = None

        if self._transaction.may_commit(kind) and self._transaction.has_written:
            return partial(run_locked, self._statement_lock, self._commit, statement, request)
        if kind not in (StatementKind.DML, StatementKind.WRITE):
            return statement

        # A COMMIT that has failed has left its values here (`_commit`). This statement sets the counters anew.
        self._counters.pending = None
        self._check_last_write()
        if not is_side_write(sql):
            self._changes_before_main_write = self._counters.total_changes()
        if kind is StatementKind.WRITE:
            self._has_uncounted_write = True

        if not self._transaction.commits_itself(kind):
            return statement
        # A backup and some PRAGMAs cannot run in a transaction. Running them twice has the same result.
        if kind is StatementKind.WRITE and (not sql or classify_sql(sql) is StatementKind.PRAGMA):
            return statement
        run = partial(self._run_in_own_transaction, statement, request)
        return partial(run_locked, self._statement_lock, run_with_cleanup, self._end_own_transaction, run)

    def _check_last_write(self) -> None:
        """Record if the last write was a main write.

        Call this only before the next write or COMMIT: SQLite counts the changes of a RETURNING after its last row.
        """
        if self._changes_before_main_write not in (None, self._counters.total_changes()):
            self._has_main_write = True
        self._changes_before_main_write = None

    def _run_in_own_transaction(self, statement: Callable[[], T], request: RequestState | None) -> T:
        self.has_own_transaction = True
        sqlite3.Cursor(self._connection).execute("BEGIN")
        try:
            return self._transaction.spill_guard.run(statement)
        finally:
            # As in autocommit mode, save what SQLite has not undone after an error, such as the rows before OR FAIL.
            if self._connection.in_transaction:
                self._commit_own_transaction(request)

    def _commit_own_transaction(self, request: RequestState | None) -> None:
        # The markers will overwrite changes(), but the site must see the value of its own statement.
        rowid, changes = self._counters.read()
        self._transaction.spill_guard.prepare_commit()
        self._store(request)
        try:
            sqlite3.Cursor(self._connection).execute("COMMIT")
        except sqlite3.IntegrityError:
            # A deferred foreign key is violated. In autocommit mode, SQLite would not have counted the rows.
            sqlite3.Connection.rollback(self._connection)
            self._counters.offset -= changes
            self._counters.pending = (rowid, 0)
            raise
        self._counters.pending = (rowid, changes)

    def _end_own_transaction(self) -> None:
        if self.has_own_transaction and self._connection.in_transaction:
            sqlite3.Connection.rollback(self._connection)
        self.has_own_transaction = False

    def _commit(self, commit: Callable[[], T], request: RequestState | None) -> T:
        # As above, keep the counters of the site's last statement.
        if self._counters.pending is None:
            self._counters.pending = self._counters.read()
        self._store(request)
        return commit()

    def _store(self, request: RequestState | None) -> None:
        """Add the markers if the transaction has changed anything. Raise CommitOutcomeUnknown."""
        has_changed_rows = self._counters.total_changes() != self._changes_before
        if not self._transaction.locks.has_commit_lock or not (has_changed_rows or self._has_uncounted_write):
            return
        # total_changes() also counts rows that were rolled back.
        has_saved_rows = has_changed_rows and not self._transaction.spill_guard.has_rolled_back
        self._check_last_write()
        try:
            for marker in markers_for(request, self._alias, has_saved_rows=has_saved_rows and self._has_main_write):
                store(self._connection, self._counters, marker)
        except sqlite3.IntegrityError as error:
            raise as_unknown_outcome(self._alias, "another run of this request may have saved it") from error
