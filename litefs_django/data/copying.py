"""Copying and checking whole databases, for litefs_export and litefs_import.

Both use SQLite's backup API, except exports from a replica (`exporting.copy_live`). LiteFS's HTTP API is unsafe
(measured on v0.5.14):

- GET /export does not return the position, and writes an error into the body of a response with status 200. Like SQLite
  it blocks replication to this node while it reads: 0.5 s for 200 MB either way.
- POST /import of a file with another page size ends the primary's LiteFS for good; of one that is not in WAL mode, each
  replica's at the next write. It waits until there is no reader, even after its caller has given up, and truncates the
  WAL before it has read the new content. A backup into an open connection is one transaction instead.
"""

import inspect
import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast
from urllib.parse import quote

from django.core.management.base import CommandError
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.utils import ConnectionHandler
from django.utils.connection import ConnectionDoesNotExist

from litefs_django.conf import site_conf
from litefs_django.conf.required import require_settings
from litefs_django.conf.validators import database_name_problem
from litefs_django.data.progress import InterruptibleProgress
from litefs_django.data.wal_buffer import WalBuffer
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.litefs.positions import Position
from litefs_django.litefs.wal import leave_wal_mode
from litefs_django.system.errors import LiteFSError

_PAGES_PER_STEP = 4096
_READ_AHEAD = 128 << 10  # bytes; Linux's read-ahead limit on a FUSE mount (mm/readahead.c, force_page_cache_ra)

_SCHEMA = "litefs_copy"  # the name under which a copy is attached
_MAX_REPORTED = 5  # errors of an integrity check


class CopyError(LiteFSError):
    """A database cannot be copied, or is damaged."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A read transaction on a database, and its position."""

    connection: sqlite3.Connection
    position: Position


def find_database(name: str) -> DatabaseWrapper:
    """Return the connection for an alias, a file name, or a path on the mount. Raise CommandError if there is none.

    Only a path can name a database that LiteFS has never had, so that a typo creates none.
    """
    settings = require_settings()
    is_path = Path(name).parent == settings.mount_path
    file = Path(name).name if is_path else name
    aliases = {database.name: database.alias for database in settings.databases}
    alias = name if name in aliases.values() else aliases.get(file)
    if alias:
        return cast(DatabaseWrapper, connections[alias])
    # The mount is empty while LiteFS restarts, and other users may have no access to its data.
    traces = [settings.mount_path / f"{file}-pos", settings.data_path / "dbs" / file]
    if database_name_problem(file) or not (is_path or any(map(os.path.exists, traces))):
        known = "".join(f"{alias} ({file}), " for file, alias in aliases.items())
        raise CommandError(
            f"{name!r} is not a database on LiteFS. Choose from: {known}any file in {settings.mount_path}. To import "
            "a new one, write its whole path."
        )
    # The first database's ENGINE and OPTIONS may load extensions that this one needs, too.
    like = connections.settings[settings.databases[0].alias] if aliases else {"ENGINE": site_conf.ENGINE}
    alias = str(settings.mount_path / file) if file in connections else file  # an entry of DATABASES has that name
    with suppress(ConnectionDoesNotExist):
        return cast(DatabaseWrapper, connections[alias])  # of an earlier call
    connections[alias] = ConnectionHandler({DEFAULT_DB_ALIAS: {}, alias: {**like, "NAME": file}})[alias]
    return cast(DatabaseWrapper, connections[alias])


def describe(database: DatabaseWrapper) -> str:
    """Return the name of a database for a message, like "database 'default' (db.sqlite3)"."""
    return f"database {database.alias!r} ({database.database_file.path.name})"


@contextmanager
def open_reader(database: DatabaseWrapper) -> Iterator[DatabaseWrapper]:
    """Open a second connection. Do this before commits are blocked: receivers of connection_created may write."""
    reader = database.copy()
    try:
        connect(reader)
        reader.connection.closer.is_disabled = True  # callers use sqlite3's own cursors
        yield reader
        reader.connection.reads.raise_if_canceled()
    finally:
        reader.close()


def connect(database: DatabaseWrapper) -> None:
    """Open the connection, also if a receiver of connection_created raises an error: backups must always work."""
    try:
        database.ensure_connection()
    except Exception:
        if database.connection is None:
            raise


def database_size(database: DatabaseWrapper) -> int:
    """Return the database's size in bytes, 0 if it has no tables. Raise MountError while LiteFS is down."""
    file = database.database_file
    if not file.mount.has_file(file.path.name):
        return 0
    connect(database)
    with database.cursor() as cursor:
        tables = cursor.execute("SELECT count(*) FROM sqlite_master").fetchone()
        pages = cursor.execute("PRAGMA page_count").fetchone()
        size = cursor.execute("PRAGMA page_size").fetchone()
    return int(pages[0] * size[0]) if tables[0] else 0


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


def read_into_cache(database: DatabaseWrapper, progress: InterruptibleProgress, suffix: str = "") -> None:
    """Read an open database's file on the mount, or its "-wal" file, into the kernel's cache.

    For SQLite's own reads, the kernel would ask LiteFS for each page separately.
    """
    file = database.database_file
    descriptor = file.find_descriptor(suffix, database.connection.role.device)
    if descriptor is None:
        return
    size = os.fstat(descriptor).st_size
    for done in range(0, size, _READ_AHEAD):
        os.posix_fadvise(descriptor, done, _READ_AHEAD, os.POSIX_FADV_WILLNEED)
        os.pread(descriptor, _READ_AHEAD, done)
        progress.step("Reading", done, size)


def copy(source: sqlite3.Connection, path: Path, progress: InterruptibleProgress, label: str) -> None:
    """Copy a database into the empty file `path`. The copy is not in WAL mode, so that it is one file."""
    with closing(open_plain_file(path)) as target:
        target.execute("PRAGMA journal_mode = OFF")
        target.execute("PRAGMA synchronous = OFF")
        backup(source, target, progress, label)
    leave_wal_mode(path)


def backup(
    source: sqlite3.Connection,
    target: sqlite3.Connection,
    progress: InterruptibleProgress,
    label: str,
    *,
    buffer: WalBuffer | None = None,
    check: Callable[[], None] = lambda: None,
) -> None:
    """Copy a database with SQLite's backup API. The last step commits and cannot be interrupted.

    `buffer` is used from the first step, which takes the write lock, until the last one. `source` must not change then.
    `check` is called before each step, and can end the copy with an exception.
    """

    def step(status: int, left: int, total: int) -> None:
        if status in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
            # SQLite has waited for the connection's timeout. Without an error the backup would wait again.
            raise CopyError("The database is locked.")
        progress.step(label, total - left, total)
        if left:
            check()
        if buffer is not None and left > _PAGES_PER_STEP:
            buffer.start()
        elif 0 < left <= _PAGES_PER_STEP:
            if buffer is not None:
                buffer.flush()
            progress.step("Committing")  # on the mount, this takes minutes for some GB

    check()
    source.backup(target, pages=_PAGES_PER_STEP, progress=step)


def find_side_file(path: Path) -> Path | None:
    """Return an existing WAL, WAL index or journal that SQLite would use for a database at `path`."""
    for suffix in ("-wal", "-shm", "-journal"):
        if os.path.lexists(f"{path}{suffix}"):
            return Path(f"{path}{suffix}")
    return None


def open_plain_file(path: Path, parameters: str = "") -> sqlite3.Connection:
    """Open a database outside of the mount, with Django's SQL functions. `parameters` are those of its URI."""
    name = _uri(path, parameters)
    handler = ConnectionHandler({DEFAULT_DB_ALIAS: {"ENGINE": "django.db.backends.sqlite3", "NAME": name}})
    database: Any = handler[DEFAULT_DB_ALIAS]
    # `connect()` would send connection_created, whose receivers may run PRAGMAs that change the file.
    # SQLite cannot copy into the proxy of a monitoring tool.
    connection: sqlite3.Connection = inspect.unwrap(database.get_new_connection(database.get_connection_params()))
    connection.isolation_level = None
    return connection


def _uri(path: Path, parameters: str = "") -> str:
    return f"file:{quote(str(path))}?{parameters}"


@contextmanager
def open_like_site(database: DatabaseWrapper, path: Path) -> Iterator[tuple[sqlite3.Cursor, str]]:
    """Open a copied database read-only, with the SQL of the site. Yield a cursor and the name of the copy's schema.

    Indexes, constraints and generated columns can use collations, functions and extensions that the site registers on
    its connections: in receivers of connection_created, in a backend of its own, or in OPTIONS["init_command"].

    The copy is attached to a connection that is complete: receivers of connection_created may write or run PRAGMAs,
    which must not change the copy or fail on it.
    """
    with open_reader(database) as reader, attach(reader, path) as attached:
        yield attached


@contextmanager
def attach(reader: DatabaseWrapper, path: Path) -> Iterator[tuple[sqlite3.Cursor, str]]:
    """Attach a copy to a connection from `open_reader`. Yield a cursor and the name of the copy's schema."""
    with ExitStack() as stack:
        connection = reader.connection
        connection.setup.is_custom = True  # prevents reuse
        cursor = sqlite3.Cursor(connection)
        schema = _SCHEMA
        try:
            cursor.execute(f"ATTACH ? AS {schema}", [_uri(path, "mode=ro")])
        except sqlite3.Error:
            # SQLite cannot attach a database with a view on "main.table", or in another encoding.
            cursor = stack.enter_context(closing(open_plain_file(path, "mode=ro"))).cursor()
            schema = "main"
        yield cursor, schema


def check_integrity(cursor: sqlite3.Cursor, name: str, schema: str = "main") -> str:
    """Run SQLite's integrity check and return its result. Raise CopyError if it finds damage.

    SQLite cannot check a table with a collation or function that is not registered. The result names these tables.
    """
    if not _check(cursor, name, f"{schema}.integrity_check({_MAX_REPORTED})"):
        return "integrity check passed"
    reasons = {
        table: _check(cursor, name, f"{schema}.integrity_check({_quoted(table)})")
        for table in table_names(cursor, schema)
    }
    unchecked = [f"{table} ({reason})" for table, reason in reasons.items() if reason]
    return f"integrity check passed, except for tables that SQLite cannot check here: {', '.join(unchecked)}"


def _check(cursor: sqlite3.Cursor, name: str, pragma: str) -> str:
    """Return the error if SQLite cannot compile the SQL of the schema, otherwise "". Raise CopyError for damage."""
    try:
        found = [str(line) for (line,) in cursor.execute(f"PRAGMA {pragma}")]
    except sqlite3.DatabaseError as error:
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF  # an error of a guarded connection has none
        if code == sqlite3.SQLITE_ERROR:
            return str(error)
        if code != sqlite3.SQLITE_CORRUPT:
            raise
        found = [str(error)]
    if found != ["ok"]:
        raise CopyError(f"{name} is damaged. SQLite reports: {'; '.join(found[:_MAX_REPORTED])}.")
    return ""


def count_rows(cursor: sqlite3.Cursor, schema: str = "main") -> dict[str, int]:
    """Return the number of rows per table, without the tables of SQLite and its extensions."""
    counts = {}
    for table in table_names(cursor, schema):
        # An index can have a collation that is not registered.
        cursor.execute(f"SELECT count(*) FROM {schema}.{_quoted(table)} NOT INDEXED")
        (counts[table],) = cursor.fetchone()
    return counts


def table_names(cursor: sqlite3.Cursor, schema: str) -> list[str]:
    """Return the site's tables, without virtual ones and those of SQLite and of the backend."""
    cursor.execute(
        f"SELECT name FROM {schema}.sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' "
        "AND sql NOT LIKE 'CREATE VIRTUAL%'"
    )
    return [name for (name,) in cursor.fetchall()]


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'
