"""The database with the shared directories: its tables, and the connections of this process."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.utils import ConnectionHandler

from litefs_django.conf import site_conf
from litefs_django.conf.settings import DIRECTORIES_DATABASE

ALIAS = DIRECTORIES_DATABASE.alias
NAME = DIRECTORIES_DATABASE.name
VERSION = 2  # of the tables, in PRAGMA user_version
CHUNK_SIZE = 1 << 17  # bytes; Linux reads as much at once

_VERSION_1 = (
    # A path is `parent`/`name`. Both are empty for the root. `content` is the random id of the chunks of a file or a
    # symbolic link.
    """CREATE TABLE litefs_entries (
        directory TEXT, parent TEXT, name TEXT, mode INTEGER, size INTEGER, modified INTEGER, changed INTEGER,
        content TEXT, PRIMARY KEY (directory, parent, name)
    ) WITHOUT ROWID""",
    "CREATE TABLE litefs_chunks (id INTEGER PRIMARY KEY, content TEXT, number INTEGER, data BLOB)",
    "CREATE UNIQUE INDEX litefs_chunks_number ON litefs_chunks (content, number)",
    # Content without an entry: it is being stored, or was replaced. `expires` is a Unix time.
    "CREATE TABLE litefs_unlinked (content TEXT PRIMARY KEY, expires INTEGER) WITHOUT ROWID",
    # Digests of the names that files have had, and of the local files that were copied.
    "CREATE TABLE litefs_marks (directory TEXT, mark TEXT, PRIMARY KEY (directory, mark)) WITHOUT ROWID",
    # The changes of the last day. An id begins with its time.
    "CREATE TABLE litefs_calls (id TEXT PRIMARY KEY, attempts INTEGER) WITHOUT ROWID",
)
_VERSION_2 = (
    # A random id that an entry keeps when it is renamed. tree.py derives one for the entries of version 1.
    "ALTER TABLE litefs_entries ADD COLUMN identity TEXT",
    "UPDATE litefs_entries SET identity = hex(parent || '/' || name) WHERE content IS NULL AND name > ''",
    "CREATE UNIQUE INDEX litefs_entries_identity ON litefs_entries (directory, identity) WHERE content IS NULL",
)
MIGRATIONS = (_VERSION_1, _VERSION_2)  # the statements that lead to each version

_OPTIONS = {"init_command": "PRAGMA cache_size = -400"}  # kB; Linux has the pages, too

# There are far more threads than connections, so a connection cannot belong to a thread.
_idle: list[Any] = []
_file: Path | None = None  # set by `plain_file`


@contextmanager
def connected() -> Iterator[Any]:
    """Lend this thread a connection, which is `connections[ALIAS]` in the block."""
    try:
        connection = _idle.pop()
    except IndexError:
        connection = _create()
    connections[ALIAS] = connection
    try:
        # The backend replaces a connection that is stale, but not one from before a fork.
        if getattr(connection.connection, "is_inherited", False):
            connection.close()
        yield connection
    finally:
        del connections[ALIAS]
        _idle.append(connection)


def _create() -> Any:
    values: dict[str, Any] = {"ENGINE": site_conf.ENGINE, "NAME": NAME, "OPTIONS": _OPTIONS}
    if _file is not None:
        values |= {"ENGINE": "django.db.backends.sqlite3", "NAME": _file}
    connection = ConnectionHandler({DEFAULT_DB_ALIAS: {}, ALIAS: values}).create_connection(ALIAS)
    connection.inc_thread_sharing()
    return connection


@contextmanager
def plain_file(path: Path) -> Iterator[None]:
    """In the block, this process uses a file instead of the database on LiteFS."""
    global _file
    close()
    _file = path
    try:
        yield
    finally:
        close()
        _file = None


def is_on_litefs() -> bool:
    return _file is None


def close() -> None:
    while _idle:
        _idle.pop().close()
