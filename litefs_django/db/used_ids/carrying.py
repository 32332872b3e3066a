"""Carries the used ids and upload names from a newer state of a database into the copy that replaces it."""

import inspect
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from django.db.backends.sqlite3.base import SQLiteCursorWrapper

from litefs_django.db.used_ids import first_rows, sequences, upload_names


def carry_over(newer: Path, copy: Path) -> str:
    """Change the temporary file `copy`. Return the damage that hides a part of `newer`, or "".

    Both are plain files. Raise sqlite3.Error for other errors.
    """
    damage = ""
    with _open(newer) as source, _open(copy) as target:
        target.execute("PRAGMA journal_mode = MEMORY")
        target.execute("PRAGMA synchronous = OFF")
        target.execute("BEGIN")
        # The ids come first, because the markers of names are rows that get ids.
        for carry in (_carry_ids, _carry_names, _carry_shared_names):
            try:
                carry(source, target)
            except sqlite3.DatabaseError as error:
                # Text that is not UTF-8 gives an error without a code.
                code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT) & 0xFF
                if code not in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
                    raise
                damage = str(error)
        target.execute("COMMIT")
    return damage


def carry_ids_over(newer: Any, copy: Path) -> None:
    """Carry only the ids, from the database of the cursor `newer`."""
    with _open(copy) as target:
        _carry_ids(newer, target)


def _carry_ids(source: sqlite3.Cursor, target: sqlite3.Cursor) -> None:
    last_ids = first_rows.read_used(source)
    newer_tables = sequences.counting_tables(source)
    copied_tables = sequences.counting_tables(target)
    new_tables = first_rows.find_new(target)
    sequences.advance(target, last_ids)
    for table in copied_tables:
        if last := last_ids.get(sequences.DROPPED + table):
            sequences.advance(target, {table: last})
    # A table that only the copy has may have been renamed to any table that the copy lacks.
    highest = max((last_ids.get(table, 0) for table in newer_tables - copied_tables), default=0)
    if highest:
        sequences.advance(target, dict.fromkeys(copied_tables - newer_tables, highest))
    first_rows.record_next_ids(target, new_tables)


def _carry_names(source: sqlite3.Cursor, target: sqlite3.Cursor) -> None:
    upload_names.add_markers(target, upload_names.read(source))


def _carry_shared_names(source: sqlite3.Cursor, target: sqlite3.Cursor) -> None:
    """Mark the names in shared directories that the copy lacks (directories/database.py)."""
    if upload_names.SHARED_TABLE not in sequences.tables(source) & sequences.tables(target):
        return
    files = "SELECT directory, substr(parent || '/' || name, 2) FROM litefs_entries WHERE content IS NOT NULL"
    copied = set(target.execute(files).fetchall())
    _drop_unused_versions(target, copied)
    lacking = set(source.execute(files).fetchall()) - copied
    marks = [(directory, upload_names.marker(name)) for directory, name in lacking]
    used = "SELECT directory, mark FROM litefs_marks WHERE mark LIKE %s"
    marks += source.execute(used, [f"{upload_names.DELETED}%"]).fetchall()
    target.executemany("INSERT OR IGNORE INTO litefs_marks VALUES (%s, %s)", marks)


def _drop_unused_versions(target: sqlite3.Cursor, files: set[tuple[str, str]]) -> None:
    """Let the next file of each free name get a new version. An undone upload may have had the present one."""
    markers = {(directory, upload_names.marker(name)) for directory, name in files}
    versions = "SELECT directory, mark FROM litefs_marks WHERE mark LIKE %s"
    for directory, mark in target.execute(versions, [f"{upload_names.VERSION}%"]).fetchall():
        if (directory, upload_names.parse_version(mark)[0]) not in markers:
            target.execute("DELETE FROM litefs_marks WHERE directory = %s AND mark = %s", [directory, mark])


@contextmanager
def _open(path: Path) -> Iterator[sqlite3.Cursor]:
    # A monitoring tool may return a proxy.
    opened = inspect.unwrap(sqlite3.connect(f"{path.absolute().as_uri()}?mode=rw", uri=True, isolation_level=None))
    with closing(opened) as connection:
        yield connection.cursor(SQLiteCursorWrapper)
