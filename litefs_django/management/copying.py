"""Copying and checking whole databases, for litefs_export and litefs_import.

Both use SQLite's backup API, except exports from a replica (`copy_live`). LiteFS's HTTP API is unsafe (measured on
v0.5.14):

- GET /export does not return the position, and writes an error into the body of a response with status 200. Like SQLite
  it blocks replication to this node while it reads: 0.5 s for 200 MB either way.
- POST /import of a file with another page size ends the primary's LiteFS for good; of one that is not in WAL mode, each
  replica's at the next write. It waits until there is no reader, even after its caller has given up, and truncates the
  WAL before it has read the new content. A backup into an open connection is one transaction instead.
"""

from __future__ import annotations

import inspect
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast
from urllib.parse import quote

from django.core.management.base import CommandError
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.utils import ConnectionHandler

from litefs_django._litefs.databases.positions import Position
from litefs_django._litefs.databases.wal import leave_wal_mode
from litefs_django._litefs.errors import LiteFSError
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.management.base import require_settings
from litefs_django.management.progress import InterruptibleProgress

_PAGES_PER_STEP = 4096


class CopyError(LiteFSError):
    """A database cannot be copied, or is damaged."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A read transaction on a database, and its position."""

    connection: sqlite3.Connection
    position: Position


def find_database(name: str) -> DatabaseWrapper:
    """Return the connection for an alias or a file name. Raise CommandError if there is none."""
    databases = require_settings().databases
    aliases = {database.name: database.alias for database in databases}
    aliases |= {database.alias: database.alias for database in databases}
    if name not in aliases:
        known = ", ".join(f"{database.alias} ({database.name})" for database in databases)
        raise CommandError(f"{name!r} is not a database on LiteFS. Choose from: {known or 'none'}.")
    return cast(DatabaseWrapper, connections[aliases[name]])


@contextmanager
def open_reader(database: DatabaseWrapper) -> Iterator[DatabaseWrapper]:
    """Open another connection. Do this before commits are blocked: receivers of connection_created may write."""
    reader = database.copy()
    try:
        connect(reader)
        yield reader
        reader.connection.raise_if_canceled()
    finally:
        reader.close()


def connect(database: DatabaseWrapper) -> None:
    """Open the connection, also if a receiver of connection_created raises an error: backups must always work."""
    try:
        database.ensure_connection()
    except Exception:
        if database.connection is None:
            raise


def begin_snapshot(reader: DatabaseWrapper) -> Snapshot:
    """Begin a read transaction. On a replica LiteFS cannot apply transactions until the connection closes.

    A commit between the transaction's start and the reading of the position makes the position wrong: on the primary
    call this while other writers are blocked.
    """
    reader.connection.execute("BEGIN")
    reader.connection.execute("SELECT count(*) FROM sqlite_master").fetchone()
    position = reader.database_file.mount.position(reader.database_file.path.name)
    if position is None:
        raise CopyError(f"{reader.database_file.path} was removed during the copy.")
    return Snapshot(reader.connection, position)


def copy(source: sqlite3.Connection, path: Path, progress: InterruptibleProgress, label: str) -> None:
    """Copy a database into the empty file `path`. The copy is not in WAL mode, so that it is one file."""
    with closing(open_plain_file(path)) as target:
        target.execute("PRAGMA journal_mode = OFF")
        target.execute("PRAGMA synchronous = OFF")
        backup(source, target, progress, label)
    leave_wal_mode(path)


def backup(source: sqlite3.Connection, target: sqlite3.Connection, progress: InterruptibleProgress, label: str) -> None:
    """Copy a database with SQLite's backup API. The last step commits and cannot be interrupted."""

    def step(status: int, left: int, total: int) -> None:
        if status in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
            # SQLite has waited for the connection's timeout. Without an error the backup would wait again.
            raise CopyError("The database is locked.")
        progress.step(label, total - left, total)
        if 0 < left <= _PAGES_PER_STEP:
            progress.step("Committing")  # on the mount, this takes minutes for some GB

    source.backup(target, pages=_PAGES_PER_STEP, progress=step)


def open_plain_file(path: Path, parameters: str = "") -> sqlite3.Connection:
    """Open a database outside of the mount, with Django's SQL functions. `parameters` are those of its URI."""
    name = plain_file_uri(path, parameters)
    handler = ConnectionHandler({DEFAULT_DB_ALIAS: {"ENGINE": "django.db.backends.sqlite3", "NAME": name}})
    database: Any = handler[DEFAULT_DB_ALIAS]
    # `connect()` would send connection_created, whose receivers may run PRAGMAs that change the file.
    # SQLite cannot copy into the proxy of a monitoring tool.
    connection: sqlite3.Connection = inspect.unwrap(database.get_new_connection(database.get_connection_params()))
    connection.isolation_level = None
    return connection


def plain_file_uri(path: Path, parameters: str = "") -> str:
    """Return SQLite's URI for a file."""
    return f"file:{quote(str(path))}?{parameters}"
