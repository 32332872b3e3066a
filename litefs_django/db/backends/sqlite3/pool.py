"""Keeps connections open that Django closes after a request, for the next request.

Opening a database on LiteFS takes longer than the queries of a small page. With Django's default CONN_MAX_AGE, and
always under ASGI, each request opens one.
"""

from __future__ import annotations

import os
import sqlite3
import sys
import threading
from collections.abc import Hashable
from contextlib import suppress
from typing import NamedTuple

from litefs_django._litefs.system.interrupts import run_locked, run_with_cleanup
from litefs_django.db.backends.sqlite3.connection import GuardedConnection
from litefs_django.db.backends.sqlite3.reading.read_lock import is_serving
from litefs_django.db.backends.sqlite3.writing.transaction import State

_MAX_UNUSED = 10  # connections per database; others are closed
_MAX_DATABASES = 50  # with unused connections: a site may have a file for each of many tenants


class Entry(NamedTuple):
    """A connection that may be reused. `key` is equal for those with the same file and OPTIONS."""

    connection: GuardedConnection
    key: Hashable
    has_statistics: bool
    schema: object


# By process id and key. A child process must not use its parent's connections: another thread can leave one during
# the fork, and uWSGI forks without calling the functions of os.register_at_fork().
_unused: dict[tuple[int, Hashable], list[Entry]] = {}


def register(connection: GuardedConnection, key: Hashable) -> Entry | None:
    """Return the entry of a new connection, or None if it will not be reused."""
    if is_serving() and connection.role.generation is not None and not connection.setup.is_custom:
        with suppress(sqlite3.Error):
            return Entry(connection, key, *run_locked(connection.reads.statement_lock, _read_schema, connection))
    return None


def keep(entry: Entry) -> bool:
    """Make the connection like a new one, and keep it for `take`. Return False if it must be closed."""
    # A site that keeps the connection, or a cursor, could use it during a later request. Only the reference count shows
    # that, because Django gives out the connection itself. The entry, Django and the argument have a reference each.
    is_held_by_site = sys.getrefcount(entry.connection) > entry.connection.own_references + 3
    if is_held_by_site:
        return False
    connection, entries = entry.connection, _unused.setdefault((os.getpid(), entry.key), [])
    if len(entries) >= _MAX_UNUSED or connection.is_inherited or connection.setup.is_custom:
        return False
    try:
        if connection.in_transaction or connection.transaction.state not in (State.READ_ONLY, State.WRITABLE):
            return False
        run_locked(connection.reads.statement_lock, connection.setup.undo_receivers)
        connection.counters.reset()
    except sqlite3.Error:  # it is closed
        return False
    connection.row_factory, connection.text_factory = None, str
    entries.append(entry)
    for oldest in list(_unused)[:-_MAX_DATABASES]:
        _close(_unused.pop(oldest, []))
    return True


def take(key: Hashable) -> Entry | None:
    """Return an open connection of the node's current role, or None."""
    entries = _unused.get((os.getpid(), key), [])
    with suppress(IndexError):  # there is none, or another thread has taken the last one
        while True:
            entry = entries.pop()
            with suppress(sqlite3.Error):
                if run_locked(entry.connection.reads.statement_lock, _is_like_new, entry):
                    entry.connection.reads.thread = threading.get_ident()
                    return entry
            entry.connection.close()
    return None


def _is_like_new(entry: Entry) -> bool:
    """Return False if the schema or its statistics have changed. Raise sqlite3.Error if the connection is stale."""
    connection = entry.connection
    connection.role.check()
    connection.prepare_read()
    schema = _read_schema(connection, entry.has_statistics)[1]
    connection.raise_if_replaced()
    connection.closer.is_reserved = True
    return schema == entry.schema


def _read_schema(connection: GuardedConnection, has_statistics: bool | None = None) -> tuple[bool, object]:
    """Return `has_statistics`, and the schema's version with those statistics, which only a new connection loads."""
    version = sqlite3.Cursor(connection)

    def read(has_statistics: bool | None) -> tuple[bool, object]:
        version.execute("PRAGMA schema_version")  # the unfetched row keeps one snapshot for all queries
        if has_statistics is None:
            has_statistics = bool(sqlite3.Cursor(connection).execute("PRAGMA table_info(sqlite_stat1)").fetchall())
        query = "SELECT group_concat(coalesce(idx, tbl) || ' ' || stat) FROM sqlite_stat1"
        statistics = has_statistics and sqlite3.Cursor(connection).execute(query).fetchall()
        return has_statistics, (statistics, version.fetchall())

    return run_with_cleanup(version.close, read, has_statistics)


def close_unused() -> None:
    for entries in list(_unused.values()):
        _close(entries)


def _close(entries: list[Entry]) -> None:
    while entries:
        with suppress(IndexError):
            entries.pop().connection.close()


# A child process could not use them.
os.register_at_fork(before=close_unused)
