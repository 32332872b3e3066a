"""Keeps connections open that Django closes after a request, for the next request.

Opening a database on LiteFS takes longer than the queries of a small page. With Django's default CONN_MAX_AGE, and
always under ASGI, each request opens one.
"""

import os
import sqlite3
import sys
import time
from collections.abc import Hashable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from litefs_django.db.backends.sqlite3.connection import GuardedConnection
from litefs_django.db.backends.sqlite3.reading.read_lock import is_serving
from litefs_django.system.interrupts import run_locked, run_with_cleanup

_MAX_UNUSED = 10  # per database, once the pool has _MANY connections: each needs several file descriptors
_MANY = 48  # unused connections in all; a busy server needs one for each thread, or it keeps opening new ones
_MAX_DATABASES = 50  # with unused connections: a site may have a file for each of many tenants
_MAX_IDLE = 60.0  # seconds after which only one unused connection to a database stays open
_USUAL_REFERENCES = 3  # to a connection: from its entry, from Django, and as the argument of sys.getrefcount()
_ROLE_INTERVAL = 0.05  # seconds in which one answer of LiteFS about its role serves all requests


@dataclass(eq=False, slots=True)
class PooledConnection:
    """A connection that may be reused."""

    connection: GuardedConnection
    # Equal for connections with the same file and OPTIONS.
    key: Hashable
    # The result of `_read_schema` when the connection was opened.
    has_statistics: bool
    schema: object
    # The result of `ChangeDetector.last_commit` when `schema` was last compared.
    last_commit: object = None
    # The time.monotonic() of the last `keep`.
    unused_since: float = 0.0


# By process id and key. A child process must not use its parent's connections: another thread can leave one during
# the fork, and uWSGI forks without calling the functions of os.register_at_fork().
# There is no lock: a thread owns an entry once it has removed it from its list, and the newest entry is the last.
_unused: dict[tuple[int, Hashable], list[PooledConnection]] = {}
# The time at which LiteFS last showed a role, by database and `is_writable`.
_role_seen_at: dict[tuple[Path, bool], float] = {}


def register(connection: GuardedConnection, key: Hashable) -> PooledConnection | None:
    """Return the entry of a new connection, or None if it will not be reused."""
    if not is_serving() or connection.role.generation is None or connection.setup.is_custom:
        return None
    try:
        has_statistics, schema = run_locked(connection.reads.statement_lock, _read_schema, connection)
    except sqlite3.Error:
        return None
    return PooledConnection(connection, key, has_statistics, schema)


def keep(entry: PooledConnection) -> bool:
    """Make the connection like a new one, and keep it for `take`. Return False if it must be closed."""
    # A site that keeps the connection, or a cursor, could use it during a later request. Only the reference count shows
    # that, because Django gives out the connection itself.
    is_held_by_site = sys.getrefcount(entry.connection) > entry.connection.own_references + _USUAL_REFERENCES
    if is_held_by_site:
        return False
    connection = entry.connection
    entries = _unused.setdefault((os.getpid(), entry.key), [])
    is_full = len(entries) >= _MAX_UNUSED and sum(map(len, _unused.copy().values())) >= _MANY
    if is_full or connection.is_inherited or connection.setup.is_custom:
        return False
    try:
        if connection.in_transaction or not connection.transaction.is_idle:
            return False
        run_locked(connection.reads.statement_lock, connection.setup.undo_receivers)
        connection.counters.reset()
    except sqlite3.Error:  # it is closed
        return False
    connection.row_factory = None
    connection.text_factory = str
    entry.unused_since = time.monotonic()
    entries.append(entry)
    # Keep only the databases that this process has begun to use last.
    for oldest in list(_unused)[:-_MAX_DATABASES]:
        _close(_unused.pop(oldest, []))
    return True


def take(key: Hashable) -> PooledConnection | None:
    """Return an open connection of the node's current role, or None."""
    entries = _unused.get((os.getpid(), key), [])
    while True:
        try:
            entry = entries.pop()
        except IndexError:
            # There is none, or another thread has just taken the last one.
            return None
        # A stale connection raises an error.
        with suppress(sqlite3.Error):
            if run_locked(entry.connection.reads.statement_lock, _prepare_reuse, entry):
                return entry
        entry.connection.close()


def _prepare_reuse(entry: PooledConnection) -> bool:
    """Reserve the connection for a request, unless the schema or its statistics have changed. Then return False.

    Raise sqlite3.Error if the connection is stale.
    """
    connection = entry.connection
    _check_role(connection)
    connection.prepare_read()
    last_commit = connection.role.changes.last_commit()
    if last_commit is None or last_commit != entry.last_commit:
        _, schema = _read_schema(connection, entry.has_statistics)
        if schema != entry.schema:
            return False
        entry.last_commit = last_commit
    connection.raise_if_replaced()
    connection.closer.is_reserved = True
    return True


def _check_role(connection: GuardedConnection) -> None:
    """Raise StaleConnection if the role has changed. Ask LiteFS, unless it has just answered and the lease agrees."""
    file = connection.database_file
    key = (file.path, connection.is_writable)
    now = time.monotonic()
    is_recent = key in _role_seen_at and now < _role_seen_at[key] + _ROLE_INTERVAL
    if is_recent and file.settings.cluster.is_listed and file.has_valid_lease() == connection.is_writable:
        connection.role.raise_if_stale()
    else:
        connection.role.check()
        _role_seen_at[key] = now


def _read_schema(connection: GuardedConnection, has_statistics: bool | None = None) -> tuple[bool, object]:
    """Return True if the statistics of ANALYZE exist, and a value that changes with them and with the schema.

    Only a new connection loads the statistics. Pass an earlier result as `has_statistics` to save a query: creating or
    dropping their table changes the schema's version.
    """
    version = sqlite3.Cursor(connection)

    def read(has_statistics: bool | None) -> tuple[bool, object]:
        version.execute("PRAGMA schema_version")  # the unfetched row keeps one snapshot for all queries
        if has_statistics is None:
            has_statistics = bool(sqlite3.Cursor(connection).execute("PRAGMA table_info(sqlite_stat1)").fetchall())
        query = "SELECT group_concat(coalesce(idx, tbl) || ' ' || stat) FROM sqlite_stat1"
        statistics = sqlite3.Cursor(connection).execute(query).fetchall() if has_statistics else None
        return has_statistics, (statistics, version.fetchall())

    return run_with_cleanup(version.close, read, has_statistics)


def close_surplus() -> None:
    """Close connections unused for _MAX_IDLE, except one per database. Each costs the watcher a check per second."""
    before = time.monotonic() - _MAX_IDLE
    for (process, _), entries in _unused.copy().items():
        for entry in entries[:-1]:
            if process == os.getpid() and entry.unused_since < before:
                try:
                    entries.remove(entry)
                except ValueError:
                    # A request has just taken it.
                    continue
                entry.connection.close()


def close_unused() -> None:
    for entries in list(_unused.values()):
        _close(entries)


def _close(entries: list[PooledConnection]) -> None:
    while entries:
        # Another thread may take the last one first.
        with suppress(IndexError):
            entries.pop().connection.close()


# A child process could not use them.
os.register_at_fork(before=close_unused)
