"""Keeps connections open that Django closes after a request, for the next request.

Opening a database on LiteFS takes longer than the queries of a small page. With Django's default CONN_MAX_AGE, and
always under ASGI, each request opens one.
"""

from __future__ import annotations

import os
import sqlite3
import threading
from contextlib import suppress
from pathlib import Path

from litefs_django.db.backends.sqlite3 import group_tables
from litefs_django.db.backends.sqlite3.connection import GuardedConnection
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.backends.sqlite3.error_handling import StaleConnection
from litefs_django.db.backends.sqlite3.read_lock import is_serving

_MAX_UNUSED = 10  # connections per database; others are closed

# By process id, alias and path. A child process must not use its parent's connections: another thread can leave one
# during the fork, and uWSGI forks without calling the functions of os.register_at_fork().
_unused: dict[tuple[int, str, Path], list[GuardedConnection]] = {}


def _unused_connections(database_file: DatabaseFile) -> list[GuardedConnection]:
    return _unused.setdefault((os.getpid(), database_file.alias, database_file.path), [])


def keep(connection: GuardedConnection) -> bool:
    """Keep the connection for `take`. Return False if it must be closed."""
    connections = _unused_connections(connection.database_file)
    if len(connections) >= _MAX_UNUSED or not is_serving() or connection.is_inherited or not _is_unchanged(connection):
        return False
    connection.row_factory, connection.text_factory = None, str
    connection.carried.clear()
    connections.append(connection)
    return True


def _is_unchanged(connection: GuardedConnection) -> bool:
    """Return False if the next request could notice what this one did with the connection."""
    with suppress(sqlite3.ProgrammingError):  # it is closed
        if connection.is_customized or connection.in_transaction or connection.cursors or connection.generation is None:
            return False
        return not connection.locks.has_writer_lock  # held if an exception of a signal handler has interrupted a write
    return False


def take(database_file: DatabaseFile) -> GuardedConnection | None:
    """Return an open connection of the node's current role, or None."""
    connections = _unused_connections(database_file)
    with suppress(IndexError):  # there is none, or another thread has taken the last one
        while True:
            connection = connections.pop()
            with suppress(StaleConnection):
                connection.check_role()
                connection.thread = threading.get_ident()
                return connection
            connection.close()
    return None


def ignore_repeatable_changes(connection: GuardedConnection) -> None:
    """Allow reuse after changes by OPTIONS["init_command"] and receivers of connection_created.

    These changes are the same for each request. An attached database or a temporary table still prevents reuse: its
    rows would stay, and creating it again would fail.
    """
    if connection.is_customized:
        with suppress(sqlite3.Error):  # an authorizer can refuse the PRAGMA
            databases = sqlite3.Cursor(connection).execute("PRAGMA database_list").fetchall()
            if connection.probe is not None:  # only these tables may be in the temporary database
                (count,) = sqlite3.Cursor(connection).execute("SELECT count(*) FROM temp.sqlite_master").fetchone()
                databases = databases[1:] if count == group_tables.COUNT else databases
            connection.is_customized = len(databases) > 1


def close_unused() -> None:
    for connections in list(_unused.values()):
        while connections:
            with suppress(IndexError):
                connections.pop().close()


# A child process could not use them.
os.register_at_fork(before=close_unused)
