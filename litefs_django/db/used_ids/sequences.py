"""The last id of each AUTOINCREMENT table. All cursors here take Django's placeholders."""

from collections.abc import Mapping
from typing import Any

OURS = "litefs "  # begins the names of the sequences that belong to no table
DROPPED = "litefs dropped: "  # begins the name of the sequence that keeps the last id of a deleted model


def tables(cursor: Any) -> set[str]:
    cursor.execute("SELECT name FROM main.sqlite_master WHERE type = 'table'")
    return {name for (name,) in cursor.fetchall()}


def counting_tables(cursor: Any) -> set[str]:
    """Return the tables with AUTOINCREMENT, including those that have never had a row."""
    cursor.execute("SELECT name FROM main.sqlite_master WHERE type = 'table' AND instr(upper(sql), 'AUTOINCREMENT')")
    return {name for (name,) in cursor.fetchall()}


def read(cursor: Any) -> dict[str, int]:
    """Return the last id of each sequence, by its name."""
    if "sqlite_sequence" not in tables(cursor):
        return {}
    cursor.execute("SELECT name, max(CAST(seq AS integer)) FROM main.sqlite_sequence GROUP BY name")
    return {name: last for name, last in cursor.fetchall() if name and last}


def advance(cursor: Any, last_ids: Mapping[str, int]) -> None:
    """Let each table continue after its id, or after a higher one that it has used. The table need not exist yet."""
    if last_ids and "sqlite_sequence" not in tables(cursor):
        # Only SQLite can create that table.
        cursor.execute("CREATE TABLE main.litefs_sequence (id integer PRIMARY KEY AUTOINCREMENT)")
        cursor.execute("DROP TABLE main.litefs_sequence")
    for table, last in last_ids.items():
        cursor.execute("SELECT CAST(ifnull(seq, 0) AS integer) FROM main.sqlite_sequence WHERE name = %s", [table])
        stored = [value for (value,) in cursor.fetchall()]
        highest = max([last, *stored])
        if not stored:
            cursor.execute("INSERT INTO main.sqlite_sequence VALUES (%s, %s)", [table, highest])
        elif stored != [highest]:
            cursor.execute("UPDATE main.sqlite_sequence SET seq = %s WHERE name = %s", [highest, table])
        if len(stored) > 1:  # a table was renamed to a name that already had a row
            cursor.execute(
                "DELETE FROM main.sqlite_sequence WHERE rowid NOT IN "
                "(SELECT min(rowid) FROM main.sqlite_sequence WHERE name = %s) AND name = %s",
                [table, table],
            )
