"""Temporary tables with which a member of a group learns and restores what SQLite keeps for a whole connection."""

from __future__ import annotations

import re
import sqlite3

COUNT = 3  # of tables

_CREATE = """
    CREATE TEMP TABLE litefs_parent (key TEXT COLLATE litefs_counting PRIMARY KEY) WITHOUT ROWID;
    CREATE TEMP TABLE litefs_child (id PRIMARY KEY, key TEXT REFERENCES litefs_parent DEFERRABLE INITIALLY DEFERRED)
        WITHOUT ROWID;
    CREATE TEMP TABLE litefs_rows (x);
    INSERT INTO temp.litefs_parent VALUES ('a'), ('b');
    INSERT INTO temp.litefs_child VALUES (1, 'a')
"""
_PROBE = "REPLACE INTO temp.litefs_parent VALUES ('b')"
_WRITE = re.compile(r"\s*(?:(INSERT|REPLACE)|UPDATE|DELETE)\b", re.IGNORECASE)
_COUNTERS = re.compile(r"\b(?:last_insert_rowid|changes)\s*\(")


class ForeignKeyProbe:
    """Tells if the open transaction may violate a deferred foreign key, which SQLite reports only at COMMIT.

    After it has inserted a parent row, SQLite looks for orphans that the row adopts, but only while some key is
    violated (fkey.c, fkScanChildren: OP_FkIfZero). A collation counts the comparisons of that search.

    Create it outside of a transaction. Raise sqlite3.Error if this version of SQLite behaves differently.
    """

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._comparisons = comparisons = [0]

        def compare(one: str, other: str) -> int:
            comparisons[0] += 1
            return (one > other) - (one < other)

        sqlite3.Connection.create_collation(connection, "litefs_counting", compare)
        execute = sqlite3.Cursor(connection).execute
        for statement in _CREATE.split(";"):
            execute(statement)
        self._usual = self._count(connection)
        execute("BEGIN")
        try:
            execute("INSERT INTO temp.litefs_child VALUES (2, 'orphan')")
            execute("DELETE FROM temp.litefs_child WHERE id = 1")
            notices_violation = self.may_violate(connection)
        finally:
            execute("ROLLBACK")
        if not notices_violation:
            raise sqlite3.NotSupportedError("Violations of foreign keys cannot be detected.")

    def may_violate(self, connection: sqlite3.Connection) -> bool:
        return self._count(connection) != self._usual

    def _count(self, connection: sqlite3.Connection) -> int:
        self._comparisons[0] = 0
        sqlite3.Cursor(connection).execute(_PROBE)
        return self._comparisons[0]


def read_counters(connection: sqlite3.Connection, carried: dict[str, int]) -> dict[str, int]:
    """Return the thread's last_insert_rowid() and changes(). `carried` has those from its earlier connection."""
    rowid, changes = sqlite3.Cursor(connection).execute("SELECT last_insert_rowid(), changes()").fetchone()
    return {"rowid": rowid, "changes": changes} | carried


def reads_counters(sql: str) -> bool:
    lower = sql.lower()
    return ("changes" in lower or "last_insert_rowid" in lower) and bool(_COUNTERS.search(lower))


def prepare_counters(connection: sqlite3.Connection, carried: dict[str, int], sql: str) -> None:
    """Give SQLite the carried values if this statement reads them. Forget those that it replaces."""
    if reads_counters(sql):
        counters, execute = read_counters(connection, carried), sqlite3.Cursor(connection).execute
        execute("DELETE FROM temp.litefs_rows")
        execute(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :changes) "
            "REPLACE INTO temp.litefs_rows (rowid) SELECT :rowid FROM n",
            counters,
        )
        if not counters["changes"]:
            execute("DELETE FROM temp.litefs_rows WHERE 0")
        carried.clear()
    elif found := _WRITE.match(sql):
        carried.pop("changes", None)
        if found[1]:
            carried.pop("rowid", None)
