"""Reads chunks on a replica from LiteFS's own copy of the database, in DATA_PATH.

The mount has no readahead (LiteFS v0.5.14, fuse/file_system.go), so the first read of each page of 4 KB is a request to
LiteFS. The copy is safe to read during a read transaction on the mount, if its WAL is empty: it then has all data, and
neither LiteFS nor a checkpoint can change it.
"""

import sqlite3
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from django.db import transaction

MIN_SIZE = 1 << 18  # bytes; for less, a direct read saves less time than it takes


def read(
    database: Any, table: str, column: str, find_rows: Callable[[], Sequence[tuple[int, int]]]
) -> list[tuple[int, bytes]] | None:
    """Return each row's number and blob; None if they have to be read in the usual way.

    `find_rows` makes a query, and returns the rowid and any number for each row.
    """
    if not getattr(database, "is_on_litefs", False):
        return None
    database.ensure_connection()
    if database.connection.is_writable:  # the primary's WAL is hardly ever empty, and atomic() would take its lock
        return None
    file = database.database_file
    with transaction.atomic(database.alias):
        found = _read_copy(file.settings.data_path / "dbs" / file.path.name, table, column, find_rows())
        # The query fails if the read lock was lost, because LiteFS has stopped or the transaction was canceled.
        with database.cursor() as cursor:
            cursor.execute("SELECT 1")
    return found


def _read_copy(
    directory: Path, table: str, column: str, rows: Sequence[tuple[int, int]]
) -> list[tuple[int, bytes]] | None:
    try:
        with suppress(FileNotFoundError):  # a missing WAL counts as empty
            if (directory / "wal").stat().st_size:
                return None
        found = []
        with closing(sqlite3.connect(f"{(directory / 'database').as_uri()}?immutable=1", uri=True)) as copy:
            for row, number in rows:
                with copy.blobopen(table, column, row, readonly=True) as blob:
                    found.append((number, blob.read()))
    except OSError, sqlite3.Error:  # for example, the application's user has no access to DATA_PATH
        return None
    return found
