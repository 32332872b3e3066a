"""Intercepts the statements of all of Django's connections, also of those that open later or in another thread."""

import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

from django.db import connections
from django.db.backends.signals import connection_created

from litefs_django.db.write_detection import may_write
from litefs_django.system.authorizers import set_authorizers

# CREATE and DROP insert into sqlite_master, or delete from it.
_CHANGES = {sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE, sqlite3.SQLITE_ALTER_TABLE}


class Statement(NamedTuple):
    connection: Any
    sql: str
    may_write: bool
    execute: Callable[[], Any]


class _ThreadState(threading.local):
    is_executing = False


class StatementWatch:
    """Calls `execute` in place of each statement of Django's cursors.

    executescript() and the methods of SQLite's own connection bypass those. Their writes fail unless
    `permit_direct_write` returns True for the alias.
    """

    def __init__(self, execute: Callable[[Statement], Any], permit_direct_write: Callable[[str], bool]) -> None:
        self._execute = execute
        self._permit_direct_write = permit_direct_write
        self._state = _ThreadState()
        self._undo = ExitStack()

    @contextmanager
    def watching(self) -> Iterator[None]:
        with self._undo:
            for connection in connections.all(initialized_only=True):
                self._add(connection)
            connection_created.connect(self._add)
            self._undo.callback(connection_created.disconnect, self._add)
            yield

    def _add(self, connection: Any, **kwargs: Any) -> None:
        if self._wrap not in connection.execute_wrappers:
            # First, because connection.execute_wrapper() removes the last one when its block ends.
            connection.execute_wrappers.insert(0, self._wrap)
            self._undo.callback(connection.execute_wrappers.remove, self._wrap)
        if connection.vendor == "sqlite" and connection.connection is not None:
            set_authorizers(connection.connection, partial(self._authorize, connection.alias))
            self._undo.callback(_remove_authorizer, connection.connection)

    def _wrap(self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
        connection = context["connection"]
        run = partial(execute, sql, params, many, context)
        if self._state.is_executing:
            return run()
        self._state.is_executing = True
        try:
            return self._execute(Statement(connection, str(sql), may_write(connection, sql), run))
        finally:
            self._state.is_executing = False

    def _authorize(self, alias: str, action: int, table: str | None, *details: str | None) -> int:
        # SQLite also reports this action for the first read of a virtual table.
        is_internal = (action, table) == (sqlite3.SQLITE_UPDATE, "sqlite_master")
        if self._state.is_executing or action not in _CHANGES or is_internal:
            return sqlite3.SQLITE_OK
        is_allowed = self._permit_direct_write(alias)
        return sqlite3.SQLITE_OK if is_allowed else sqlite3.SQLITE_DENY


def _remove_authorizer(connection: sqlite3.Connection) -> None:
    with suppress(sqlite3.ProgrammingError):  # the connection is closed
        set_authorizers(connection)
