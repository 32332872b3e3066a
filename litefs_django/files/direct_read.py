"""Reads chunks on a replica from LiteFS's own copy of the database, in DATA_PATH.

The mount has no readahead (LiteFS v0.5.14, fuse/file_system.go), so the first read of each page of 4 KB is a request to
LiteFS. The copy is safe to read during a read transaction on the mount, if its WAL is empty: it then has all data, and
neither LiteFS nor a checkpoint can change it.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from django.db import connections, transaction
from django.db.models import QuerySet

from litefs_django.files.models import Chunk


def read(chunks: QuerySet[Chunk]) -> list[tuple[int, bytes]] | None:
    """Return the start and the content of each chunk; None if they have to be read in the usual way."""
    database: Any = connections[chunks.db]
    if not getattr(database, "is_on_litefs", False):
        return None
    database.ensure_connection()
    if database.connection.is_writable:  # the primary's WAL is hardly ever empty, and atomic() would take its lock
        return None
    file = database.database_file
    with transaction.atomic(chunks.db):
        found = _read_copy(file.settings.data_path / "dbs" / file.path.name, list(chunks.values_list("pk", "start")))
        # The query fails if the read lock was lost, because LiteFS has stopped or the transaction was canceled.
        with database.cursor() as cursor:
            cursor.execute("SELECT 1")
    return found


def _read_copy(directory: Path, rows: list[tuple[int, int]]) -> list[tuple[int, bytes]] | None:
    with suppress(OSError, sqlite3.Error):  # for example, the application's user has no access to DATA_PATH
        with suppress(FileNotFoundError):
            if (directory / "wal").stat().st_size:
                return None
        found = []
        with closing(sqlite3.connect(f"{(directory / 'database').as_uri()}?immutable=1", uri=True)) as copy:
            for row, start in rows:
                with copy.blobopen(Chunk._meta.db_table, "content", row, readonly=True) as blob:
                    found.append((start, blob.read()))
        return found
    return None
