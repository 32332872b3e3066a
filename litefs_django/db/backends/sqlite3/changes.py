"""Detects the changes of LiteFS that SQLite does not notice (DESIGN.md, "What remembers the old database").

LiteFS changes a database only while it has all locks, and updates its position and the WAL index before it releases
them. So a check after the start of a read sees each change that the read sees, with any kind of lease.
"""

import os
import sqlite3
import struct
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.system.interrupts import run_with_cleanup

_HEADER = struct.Struct("=8xI4xI12x8s")  # of the WAL index: changes, frames and salt
_POSITION_SIZE = 34  # bytes; Linux asks LiteFS for the file's size before any longer read
_NOT_AUTHORIZED = (sqlite3.SQLITE_AUTH, sqlite3.SQLITE_ERROR)  # the second is for SQL functions
# A BLOB, so that the connection's text_factory has no effect.
_SCHEMA = "SELECT CAST(group_concat(rootpage || ' ' || coalesce(sql, name)) AS BLOB) FROM main.sqlite_master"


class FileHandle:
    """Refers to the file that has this path now. Unlike an open file, it can be closed without releasing any lock."""

    def __init__(self, path: Path) -> None:
        self._descriptor: int | None = os.open(path, os.O_PATH)

    def is_deleted(self) -> bool:
        """True even if a new file has the name. LiteFS gives both the same inode number, so os.stat() cannot tell."""
        try:
            return os.readlink(f"/proc/self/fd/{self._descriptor}").endswith(" (deleted)")
        except FileNotFoundError:  # it is closed
            return False

    def close(self) -> None:
        descriptor = self._descriptor
        self._descriptor = None
        if descriptor is not None:
            os.close(descriptor)


class _State(NamedTuple):
    """LiteFS's position, and the header of the WAL index. Without WAL mode, the header's fields are zero."""

    position: bytes
    changes: int
    frames: int
    salt: bytes

    @property
    def txid(self) -> int:
        return int(self.position[:16], 16)


# No database is in this state, so the first comparison with it always finds a change.
_UNKNOWN_STATE = _State(position=b"", changes=0, frames=0, salt=b"")


class _Caches(NamedTuple):
    """Identifies the pages and the schema that SQLite has cached."""

    data_version: int  # changes when SQLite drops its pages
    schema_version: int  # SQLite reads the schema again if this differs
    schema: int  # a hash


# The last position at which this process has read each database's schema, and the schema's hash.
_schemas: dict[Path, tuple[bytes, int]] = {}


class ChangeDetector:
    """Compares a database with the one that a connection has last seen. Create it before SQLite opens the file.

    A read-only connection calls `detect_replacement`, because LiteFS changes its database. A writable one calls
    `detect_new_log`, which only shows that the node may have been a replica meanwhile.

    The methods raise OSError if LiteFS has stopped. While nothing changes, they only read Linux's cache.
    """

    def __init__(self, connection: sqlite3.Connection, database_file: DatabaseFile) -> None:
        self.file = FileHandle(database_file.path)
        self._connection = connection
        self._path = database_file.path
        # SQLite's own descriptor of the -shm file. None without WAL mode.
        self._index: int | None = None
        # A descriptor of LiteFS's -pos file. None for a writable connection in WAL mode, which needs only the index.
        self._position: int | None = None
        # The state that the next check compares with. None before `start` and after `stop`: checks then find nothing.
        self._seen: _State | None = None
        # SQLite's caches in that state. None for a writable connection, and if the site's authorizer hides them.
        self._caches: _Caches | None = None

    def start(self, index: int | None, *, is_writable: bool) -> None:
        """Call this before SQLite reads the schema. `index` is the descriptor of the -shm file, if there is one."""
        self._index = index
        if index is None or not is_writable:
            self._position = os.open(f"{self._path}-pos", os.O_RDONLY)
        if is_writable:
            # The role may have changed already.
            self._seen = _UNKNOWN_STATE
        else:
            self._advance_if_caches_followed()

    def stop(self) -> None:
        """Call this before SQLite closes the connection, and close `file` afterwards."""
        descriptor = self._position
        self._seen = self._index = self._position = None
        if descriptor is not None:
            with suppress(OSError):  # LiteFS has stopped
                os.close(descriptor)

    def detect_new_log(self) -> bool:
        """True if the WAL was emptied since the last call. LiteFS empties it before it follows another primary."""
        seen = self._seen
        if seen is None:
            return False
        state = self._read_state()
        self._seen = state
        # SQLite gives each new WAL another salt. If the WAL is or was empty, any difference may mean a new one.
        if seen.frames and state.frames:
            return state.salt != seen.salt
        return state != seen

    def last_commit(self) -> object:
        """Return a value that changes with each commit; None if there is no such value. Never raise."""
        try:
            state = self._read_state()
        except OSError:  # LiteFS has stopped
            return None
        return state if state.position or state.frames else None

    def has_jumped(self) -> bool:
        """True if single transactions cannot have led to the replica's position. Takes no lock, and is thread-safe."""
        seen = self._seen
        if seen is None:
            return False
        state = self._read_state()
        if seen.frames or state.frames:
            # With frames in the WAL, this node is or was the primary.
            return False
        if not state.position or state.position == seen.position:
            return False
        transactions = state.txid - seen.txid
        # LiteFS counts a change in the index for each transaction, just after it has set the position.
        is_too_far = self._index is not None and transactions > state.changes - seen.changes + 1
        return transactions <= 0 or is_too_far

    def detect_replacement(self) -> bool:
        """True if a replica received a snapshot since the last call, or SQLite has old pages. Raise sqlite3.Error."""
        if self._seen is None or self._read_state() == self._seen:
            return False
        if self.has_jumped():
            return True
        have_caches_followed = self._advance_if_caches_followed()
        return not have_caches_followed

    def _read_state(self) -> _State:
        position = self._position
        index = self._index
        text = b"" if position is None else os.pread(position, _POSITION_SIZE, 0)
        header = b"" if index is None else os.pread(index, _HEADER.size, 0)
        return _State(text, *_HEADER.unpack(header.ljust(_HEADER.size, b"\0")))

    def _advance_if_caches_followed(self) -> bool:
        """Return True if SQLite's caches have followed the database. The next comparison then starts from here."""
        lock = sqlite3.Cursor(self._connection)
        try:
            state, caches = run_with_cleanup(lock.close, self._read_caches, lock)
        except sqlite3.DatabaseError as error:
            if getattr(error, "sqlite_errorcode", 0) not in _NOT_AUTHORIZED:
                raise
            # The site's authorizer forbids these queries.
            state = self._read_state()
            caches = None

        seen = self._seen
        earlier = self._caches
        if seen and earlier and caches:
            # With frames in the WAL, this node is the primary, whose position also changes during a read.
            has_moved = state.position != seen.position and not state.frames and not seen.frames
            has_old_pages = has_moved and caches.data_version == earlier.data_version
            # A transaction that changes the schema raises its version. Only a snapshot does not.
            has_old_schema = caches.schema != earlier.schema and caches.schema_version <= earlier.schema_version
            if has_old_pages or has_old_schema:
                return False
        self._seen = state
        self._caches = caches
        return True

    def _read_caches(self, lock: sqlite3.Cursor) -> tuple[_State, _Caches | None]:
        # This cursor keeps the read lock until its row is fetched, so all values belong to one state.
        lock.execute("PRAGMA main.data_version")
        state = self._read_state()
        schema = self._read_schema(state)
        schema_version = sqlite3.Cursor(self._connection).execute("PRAGMA main.schema_version").fetchone()
        data_version = lock.fetchone()
        if data_version is None or schema_version is None:  # the site's authorizer ignores PRAGMAs
            return state, None
        return state, _Caches(data_version[0], schema_version[0], schema)

    def _read_schema(self, state: _State) -> int:
        """Return the schema's hash. If the schema has a new version, SQLite also loads it."""
        # Skip the query if another connection has found this one's schema at the same position.
        if self._caches and not state.frames and _schemas.get(self._path) == (state.position, self._caches.schema):
            return self._caches.schema
        schema = hash(sqlite3.Cursor(self._connection).execute(_SCHEMA).fetchone())
        if not state.frames:
            _schemas[self._path] = (state.position, schema)
        return schema
