"""The connection on which groups run. The site's code never sees it (../DESIGN.md, "Groups")."""

import math
import secrets
import sqlite3
import time
from contextlib import closing
from typing import Any, NamedTuple

from litefs_django.db.backends.sqlite3.connection_state import Counters
from litefs_django.db.backends.sqlite3.error_handling import DiskFull, LiteFSUnavailable
from litefs_django.db.backends.sqlite3.sql_parser import StatementKind
from litefs_django.db.backends.sqlite3.writing.confirmation import Commit, Requests
from litefs_django.db.backends.sqlite3.writing.transaction import Transaction
from litefs_django.exceptions import NotPrimaryError

_SLOW = 0.1  # seconds after which a statement is interrupted, because the others wait for it
_CHECK_INTERVAL = 50_000  # SQLite instructions between checks of that time

# sqlite3 also raises Python's own errors, for a number that is too large or for invalid text.
_STATEMENT_ERRORS = (sqlite3.Error, OverflowError, ValueError)
_NOT_SAVED = (NotPrimaryError, LiteFSUnavailable, DiskFull)
_ON_TABLES = {sqlite3.SQLITE_READ, sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE}
_ON_VALUES = {sqlite3.SQLITE_SELECT, sqlite3.SQLITE_FUNCTION, sqlite3.SQLITE_RECURSIVE}

# The probe (see `GroupConnection._probe`) sets last_insert_rowid() to this value before each statement. If the value is
# still there afterwards, the statement has inserted no row.
_NO_ROWID = -secrets.randbits(63)
_PROBE = f"REPLACE INTO temp.litefs_parent (rowid, key) VALUES ({_NO_ROWID}, 'b')"
_PROBE_TABLES = f"""
    CREATE TEMP TABLE litefs_parent (key TEXT COLLATE litefs_counting UNIQUE);
    CREATE TEMP TABLE litefs_child (key TEXT REFERENCES litefs_parent (key) DEFERRABLE INITIALLY DEFERRED);
    INSERT INTO temp.litefs_parent VALUES ('a');
    INSERT INTO temp.litefs_child VALUES ('a');
    {_PROBE}
"""


class Result(NamedTuple):
    """The effect of a statement on its cursor and its connection. `rowid` is None unless it has inserted one."""

    rows: list[Any]
    description: Any
    rowcount: int
    rowid: int | None
    total_changes: int


class GroupConnection:
    """Runs statements in one transaction, each only if its result is the same as in a transaction of its own."""

    def __init__(self, transaction: Transaction, counters: Counters) -> None:
        """Take over the transaction's new connection. May raise sqlite3.Error."""
        connection = transaction.connection
        self._transaction = transaction
        self._counters = counters
        self._connection = connection
        self._execute = sqlite3.Cursor(connection).execute
        # The deadline of the site's statement that runs now. It is infinite during this class's own statements.
        self._deadline = math.inf
        self._comparisons = 0
        self.opened_at = time.monotonic()
        # These would return the values of another thread. Without a function, each call fails, also in a trigger, a
        # view or a default. The statement then runs alone.
        for name in ("changes", "last_insert_rowid", "total_changes"):
            connection.create_function(name, 0, None)
        connection.set_authorizer(self._authorize)
        connection.set_progress_handler(lambda: time.monotonic() > self._deadline, _CHECK_INTERVAL)
        connection.create_collation("litefs_counting", self._compare)
        sqlite3.Cursor(connection).executescript(_PROBE_TABLES)
        self._usual_comparisons = self._probe()
        self._check_probe()

    def _check_probe(self) -> None:
        """Raise NotSupportedError unless the probe, which relies on SQLite's internals, notices a violated key."""
        self._execute("BEGIN")
        self._execute("UPDATE temp.litefs_child SET key = 'orphan'")
        is_noticed = self._probe() != self._usual_comparisons
        if not is_noticed and self._execute("PRAGMA foreign_keys").fetchone()[0]:
            raise sqlite3.NotSupportedError("This version of SQLite does not reveal violated foreign keys.")
        self._execute("ROLLBACK")

    def close(self) -> None:
        self._connection.close()

    def begin(self) -> None:
        self._connection.execute("BEGIN IMMEDIATE")

    def roll_back(self) -> None:
        self._connection.rollback()

    def run(self, sql: str, parameters: Any) -> Result | None:
        """Run a statement, or undo it and return None. An exception means that the whole transaction is lost."""
        run = self._transaction.run
        run(StatementKind.SAVEPOINT, lambda: self._execute("SAVEPOINT statement"))
        try:
            result = run(StatementKind.DML, lambda: self._fetch_result(sql, parameters))
            if self._probe() == self._usual_comparisons:
                return result
        except _STATEMENT_ERRORS:
            # The statement will run alone, and raise its error in its own thread.
            pass
        # This fails if SQLite has ended the transaction, as for INSERT OR ROLLBACK.
        self._connection.execute("ROLLBACK TO statement")
        # Set last_insert_rowid() to _NO_ROWID again.
        self._probe()
        return None

    def commit(self, requests: Requests, waited: float) -> Commit | None:
        """Commit without waiting for the standby. Return None if nothing is saved; after an exception, it may be."""
        transaction = self._transaction
        confirmation = transaction.confirmation
        has_committed = False

        def execute_commit() -> None:
            nonlocal has_committed
            self._execute("COMMIT")
            has_committed = True

        def commit() -> Commit | None:
            transaction.run(StatementKind.COMMIT, execute_commit, requests)
            # Take the commit away, so that `run_waiting_once` does not wait. Each caller waits in its own thread.
            pending = confirmation.pending
            confirmation.pending = None
            return pending

        try:
            return transaction.locks.run_having_waited(waited, lambda: confirmation.run_waiting_once(commit))
        except (sqlite3.Error, NotPrimaryError) as error:
            if has_committed:
                raise
            if self._connection.in_transaction or isinstance(error, _NOT_SAVED):
                return None
            raise

    def _fetch_result(self, sql: str, parameters: Any) -> Result:
        before = self._connection.total_changes
        self._deadline = time.monotonic() + _SLOW
        try:
            with closing(sqlite3.Cursor(self._connection)) as cursor:
                rows = cursor.execute(sql, parameters).fetchall()
        finally:
            self._deadline = math.inf
        rowid = None if cursor.lastrowid == _NO_ROWID else cursor.lastrowid
        changes = self._connection.total_changes - before
        return Result(rows, cursor.description, cursor.rowcount, rowid, changes)

    def _authorize(self, action: int, table: str | None, column: str | None, schema: str | None, _: object) -> int:
        """Let the site's statements use only the rows of the database."""
        is_on_rows = action in _ON_TABLES and schema != "temp" and not str(table).lower().startswith("sqlite_")
        is_own_statement = self._deadline == math.inf
        is_allowed = is_own_statement or is_on_rows or action in _ON_VALUES
        return sqlite3.SQLITE_OK if is_allowed else sqlite3.SQLITE_DENY

    def _probe(self) -> int:
        """Return a number that differs from the usual one while a deferred foreign key is violated.

        SQLite reports that only at COMMIT. But after it has inserted a parent row, it looks for orphans only while some
        key is violated (fkey.c, fkScanChildren: OP_FkIfZero). The collation counts the comparisons of that search.
        """
        self._comparisons = 0
        self._execute(_PROBE)
        # Do not count this row. A commit with changed rows tells the supervisor that the disk works.
        self._counters.offset -= 1
        return self._comparisons

    def _compare(self, one: str, other: str) -> int:
        self._comparisons += 1
        if one == other:
            return 0
        return 1 if one > other else -1
