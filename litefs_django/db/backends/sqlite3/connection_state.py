"""SQLite's per-connection state. Groups and connection reuse must leave no trace in it."""

import sqlite3
from contextlib import suppress
from typing import Any

from litefs_django.db.backends.sqlite3.sql_parser import UNSAFE_PRAGMAS, StatementKind, parse_pragma

# PRAGMAs that do not change the connection. The backend ignores new values of the unsafe ones.
_STATELESS = {"optimize", "wal_checkpoint", "encoding", *UNSAFE_PRAGMAS}
# PRAGMAs that apply to all statements alike. The value of the reversible ones can be read, and set again.
_REVERSIBLE = {
    "analysis_limit",
    "automatic_index",
    "busy_timeout",
    "cache_size",
    "cell_size_check",
    "foreign_keys",
    "journal_size_limit",
    "legacy_alter_table",
    "mmap_size",
    "recursive_triggers",
    "synchronous",
    "temp_store",
    "threads",
    "trusted_schema",
    "wal_autocheckpoint",
}
_REPEATABLE = {"cache_spill", "case_sensitive_like", "secure_delete", *_REVERSIBLE}
# Other kinds that can change the connection itself. WRITE includes CREATE TEMPORARY TABLE.
_CUSTOMIZING = {StatementKind.ATTACH, StatementKind.WRITE}

_TOTAL_CHANGES: Any = sqlite3.Connection.total_changes
# Python's sqlite3 cannot set last_insert_rowid() or changes(). So this script inserts a row with that rowid, and
# then changes it that many times. An attached database leaves no trace, unlike a temporary table.
_SET_COUNTERS = """
    ATTACH ':memory:' AS litefs_counters;
    CREATE TABLE litefs_counters.t (x);
    INSERT INTO litefs_counters.t (rowid) VALUES ({rowid});
    {set_changes};
    DETACH litefs_counters
"""
_SET_CHANGES = """
    WITH RECURSIVE n(i) AS (SELECT {rowid} UNION ALL SELECT i FROM n LIMIT {changes})
        REPLACE INTO litefs_counters.t (rowid) SELECT i FROM n
"""
# Quicker statements for the usual numbers. The INSERT has already changed one row.
_SET_USUAL_CHANGES = {0: "DELETE FROM litefs_counters.t WHERE 0", 1: ""}


def _script_for_counters(rowid: int, changes: int) -> str:
    set_changes = _SET_USUAL_CHANGES.get(changes, _SET_CHANGES).format(rowid=rowid, changes=changes)
    return _SET_COUNTERS.format(rowid=rowid, set_changes=set_changes)


class Setup:
    """The changes that the site has made to a connection: by OPTIONS, by receivers of connection_created, and later.

    A connection goes through three phases. In the first two, some PRAGMAs leave it usable for the pool and for groups:

    1. OPTIONS["init_command"] runs, until `end_options`. The pool reuses a connection only with the same OPTIONS, so
       these PRAGMAs can stay.
    2. The receivers of connection_created run. They do so again at each reuse, so their PRAGMAs must be reversible.
    3. The site uses the connection. Any setting is custom.

    - `is_complete`: False while OPTIONS["init_command"] or a receiver runs
    - `pragmas`: the statements that give another connection the same settings
    - `is_custom`: True after any other change. Such a connection is neither reused nor part of a group.
    """

    def __init__(self, connection: sqlite3.Connection) -> None:
        self.is_complete = False
        self.is_custom = False
        self.pragmas: list[str] = []
        self._connection = connection
        self._is_in_options = True
        # The statements that undo the receivers' PRAGMAs, which are the last ones in `pragmas`.
        self._reversals: list[str] = []

    def end_options(self) -> None:
        """Record that Django has added its functions, and has run OPTIONS["init_command"]."""
        self._is_in_options = False
        self.is_complete = True

    def note_statement(self, kind: StatementKind | None, sql: str) -> None:
        """Record how a statement will change the connection. Call this before it runs."""
        if kind is not StatementKind.PRAGMA:
            if kind in _CUSTOMIZING or (self._is_in_options and kind is not StatementKind.READ):
                self.is_custom = True
            return
        pragma = parse_pragma(sql)
        if self.is_custom or pragma is None or pragma.value is None or pragma.name in _STATELESS:
            return
        if self.is_complete or self._connection.in_transaction or (pragma.schema or "main") != "main":
            self.is_custom = True
        elif self._is_in_options and pragma.name in _REPEATABLE:
            self.pragmas.append(sql)
        elif not self._is_in_options and pragma.name in _REVERSIBLE:
            (value,) = sqlite3.Cursor(self._connection).execute(f"PRAGMA {pragma.name}").fetchone()
            self._reversals.append(f"PRAGMA {pragma.name} = {value}")
            self.pragmas.append(sql)
        else:
            self.is_custom = True

    def undo_receivers(self) -> None:
        """Undo the PRAGMAs of the receivers of connection_created, which run again when the connection is reused."""
        while self._reversals:
            sqlite3.Cursor(self._connection).execute(self._reversals.pop()).close()
            self.pragmas.pop()


class Counters:
    """Keeps last_insert_rowid(), changes() and total_changes() correct after a group, and on a reused connection."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        # The first two, if SQLite's own values may be wrong. `apply` sets them, and must precede the next statement.
        self.pending: tuple[int, int] | None = None
        # Added to SQLite's total_changes(), which cannot be set.
        self.offset = 0
        # True if no statement can have changed them since the connection was opened or reset.
        self.are_zero = True
        self._connection = connection

    def total_changes(self) -> int:
        return int(_TOTAL_CHANGES.__get__(self._connection)) + self.offset

    def add(self, rowid: int | None, changes: int, total_changes: int) -> int:
        """Count a statement that has run on another connection. Return last_insert_rowid()."""
        if rowid is None:
            current = self.read() if self.pending is None else self.pending
            rowid = int(current[0])
        self.pending = (rowid, changes)
        self.offset += total_changes
        self.are_zero = False
        return rowid

    def reset(self) -> None:
        """Let all three counters appear as on a new connection."""
        if not self.are_zero:
            self.pending = (0, 0)
            self.offset -= self.total_changes()
            self.are_zero = True

    def apply(self) -> None:
        """Set SQLite's own counters to the pending values. That would commit a transaction, so wait for its end."""
        if self._connection.in_transaction:
            return
        if self.pending is not None and self.pending != self.read():
            total = self.total_changes()
            try:
                sqlite3.Cursor(self._connection).executescript(_script_for_counters(*self.pending))
            except sqlite3.Error:
                # The next call must be able to attach the database again. DETACH fails if ATTACH has failed.
                with suppress(sqlite3.Error):
                    sqlite3.Cursor(self._connection).execute("DETACH litefs_counters")
                raise
            finally:
                # The script's own changes do not count.
                self.offset += total - self.total_changes()
        self.pending = None

    def read(self) -> Any:
        """Return SQLite's own last_insert_rowid() and changes()."""
        return sqlite3.Cursor(self._connection).execute("SELECT last_insert_rowid(), changes()").fetchone()
