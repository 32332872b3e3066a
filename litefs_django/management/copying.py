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
import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast
from urllib.parse import quote

from django.core.management.base import CommandError
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.utils import ConnectionHandler, DatabaseError

from litefs_django._litefs.databases.positions import Position
from litefs_django._litefs.databases.wal import leave_wal_mode
from litefs_django._litefs.errors import LiteFSError
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.open_files import find_descriptor
from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.management.base import require_settings
from litefs_django.management.progress import InterruptibleProgress

_PAGES_PER_STEP = 4096


class CopyError(Exception):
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
def command_errors(unchanged: str) -> Iterator[None]:
    """Turn errors into CommandError. Their messages end with `unchanged`, a sentence about what was not changed."""
    try:
        yield
    except KeyboardInterrupt:
        raise CommandError(f"Interrupted. {unchanged}", returncode=130) from None
    except OSError as error:
        where = f"{error.filename}: " if error.filename else ""
        raise CommandError(f"{where}{error.strerror or error}. {unchanged}") from error
    except CommitOutcomeUnknown as error:
        raise CommandError(str(error)) from error
    except (CopyError, LiteFSError, DatabaseError, sqlite3.Error) as error:
        raise CommandError(f"{str(error).removesuffix('.')}. {unchanged}") from error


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
    call this inside `block_commits`.
    """
    reader.connection.execute("BEGIN")
    reader.connection.execute("SELECT count(*) FROM sqlite_master").fetchone()
    position = reader.database_file.mount.position(reader.database_file.path.name)
    if position is None:
        raise CopyError(f"{reader.database_file.path} was removed during the copy.")
    return Snapshot(reader.connection, position)


@contextmanager
def block_commits(database: DatabaseWrapper) -> Iterator[None]:
    """Block other writers on the primary."""
    connect(database)
    with database.cursor() as cursor:
        cursor.execute("BEGIN IMMEDIATE")
        try:
            yield
        finally:
            cursor.execute("ROLLBACK")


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


def read_into_cache(path: Path, progress: InterruptibleProgress) -> None:
    """Read an open database's file on the mount into the kernel's cache.

    A copy blocks replication. It runs at 500 MB/s from the cache, and at 50 MB/s from LiteFS.
    """
    status = path.stat()
    descriptor = find_descriptor(path, status.st_dev)
    done = 0
    while descriptor is not None and (read := len(os.pread(descriptor, 1 << 20, done))):
        done += read
        progress.step("Reading", min(done, status.st_size), status.st_size)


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


def format_size(size: int) -> str:
    """Return a size like "34.1 MB" or "512 bytes"."""
    return f"{size / 1e6:,.1f} MB" if size >= 100_000 else f"{size:,} bytes"


def confirm(question: str) -> bool:
    """Ask on the terminal. Return False without one."""
    try:
        return input(f"{question}? [y/N] ").strip().lower() in ("y", "yes")
    except EOFError:
        return False
