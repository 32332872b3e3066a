"""The cursors of a guarded connection: reads run directly, everything else through the connection's `run`."""

from __future__ import annotations

import logging
import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from typing import Any
from weakref import ref

from django.db.backends.sqlite3.base import SQLiteCursorWrapper

from litefs_django.db.backends.sqlite3.group_connection import GroupConnection
from litefs_django.db.backends.sqlite3.group_tables import prepare_counters
from litefs_django.db.backends.sqlite3.sql_parser import (
    StatementKind,
    classify_sql,
    is_whole_rollback,
    parse_pragma,
    split_script,
)
from litefs_django.db.backends.sqlite3.statement_checks import check_statement
from litefs_django.exceptions import NotPrimaryError

logger = logging.getLogger("litefs_django.db")

# PRAGMAs that SQLite itself skips if the database is busy.
_OPTIONAL = {"optimize", "wal_checkpoint"}


def _cancelable(fetch: Any) -> Any:
    """Wrap a fetch method of sqlite3.Cursor, so that another thread can cancel the read."""

    def guarded(cursor: GuardedCursor, *args: int) -> Any:
        connection = cursor.connection
        with connection.statement_lock:
            if cursor.is_canceled:
                raise connection.as_canceled()
            try:
                return fetch(cursor, *args)
            except sqlite3.OperationalError as error:
                connection.raise_if_unavailable(error)
                raise

    return guarded


class GuardedCursor(sqlite3.Cursor):
    """The cursor that `connection.connection.cursor()` returns."""

    connection: GroupConnection
    _rows: Iterator[Any] | None = None
    _changed: int | None = None
    is_canceled = False

    def execute(self, sql: str, parameters: Any = (), /) -> GuardedCursor:
        connection = self.connection
        # No method call: it takes half a microsecond, and each read runs this check.
        if connection.role_has_changed or connection.generation != connection.node_file.generation():
            connection.raise_if_stale()
        if (cancellation := connection.cancellation) is not None:
            # Otherwise the watcher could also cancel the retry of a read. The wait needs a limit: inside an SQL
            # function, this thread holds `statement_lock`, and the watcher needs that lock.
            cancellation.wait(timeout=1)
        if self._rows is not None or self._changed is not None or self.is_canceled:
            self.__dict__.clear()
        connection.cursors[ref(self, connection.forget_cursor)] = time.monotonic()
        connection.record_read()  # also for a write: an IntegrityError shows that a row exists
        if connection.carried:
            prepare_counters(connection, connection.carried, sql)
        if not sql.startswith("SELECT "):
            kind, sql = check_statement(connection, sql, parameters)
            if kind is not StatementKind.READ:
                self._execute_guarded(kind, sql, parameters)
                return self
        is_new_read = connection.generation is not None and not connection.in_transaction
        if is_new_read and connection.read_lock.prepare_read() and connection.is_writable:
            connection.wal_index.try_to_repair()  # otherwise only the replicas would show a dead writer's commit
        try:
            with connection.statement_lock:
                if connection.canceled_transaction is not None:
                    connection.raise_if_canceled()
                return super().execute(sql, parameters)
        except sqlite3.OperationalError as error:
            connection.raise_if_unavailable(error)
            raise

    def _execute_guarded(self, kind: StatementKind, sql: str, parameters: Any) -> None:
        connection, execute, fetchall = self.connection, super().execute, super().fetchall

        def statement() -> None:
            with connection.statement_lock:
                if kind is not StatementKind.ROLLBACK:
                    connection.raise_if_canceled()
                execute(sql, parameters)
                # A statement with RETURNING commits when its last row is fetched, which must happen under the commit
                # lock.
                if not connection.in_transaction and self.description is not None:
                    self._keep_rows(fetchall())

        self._run(kind, sql, statement)

    def _run(self, kind: StatementKind, sql: str, statement: Callable[[], object]) -> None:
        if self.connection.group is not None and self._run_in_group(kind, sql):
            return
        if self.connection.is_prepared:
            self.connection.run(kind, statement)
        elif not _run_preparation(self.connection, kind, sql, statement):
            self.reset_rowcount()

    def _run_in_group(self, kind: StatementKind, sql: str) -> bool:
        """Let BEGIN and ROLLBACK apply only to the current member. Return False for other statements."""
        connection = self.connection
        if kind is StatementKind.BEGIN_WRITE and connection.has_joined:
            connection.has_joined = False
            return True
        if kind is not StatementKind.ROLLBACK:
            return False
        with connection.one_at_a_time:  # an earlier member may be ending the group
            if connection.group is not None and is_whole_rollback(sql):
                connection.roll_back_member()
                return True
        return False

    def executemany(self, sql: str, parameters: Iterable[Any], /) -> GuardedCursor:
        connection = self.connection
        connection.raise_if_stale()
        kind, sql = check_statement(connection, sql, ())
        if kind not in (StatementKind.DML, StatementKind.WRITE):
            # sqlite3 would run BEGIN, COMMIT and some PRAGMAs.
            raise sqlite3.ProgrammingError("executemany() can only execute DML statements.")
        self.__dict__.clear()
        if connection.carried:
            prepare_counters(connection, connection.carried, sql)
        begins = kind is StatementKind.DML and connection.isolation_level is not None
        if not connection.is_writable or connection.in_transaction or begins:
            execute = super().executemany

            def statement() -> None:
                connection.writes_file.end_statement()  # the iterator may block, which is no hang of LiteFS
                execute(sql, parameters)

            connection.record_read()
            self._run(kind, sql, statement)
            return self
        return self._execute_each(sql, parameters)

    def _execute_each(self, sql: str, parameters: Iterable[Any]) -> GuardedCursor:
        """Run executemany() in autocommit mode: one transaction per row, and no lock while the iterator works."""
        changed = 0
        with self.connection.waiting_once():
            for done, row in enumerate(parameters):
                try:
                    GuardedCursor.execute(self, sql, row)
                except (sqlite3.OperationalError, NotPrimaryError) as error:
                    if not done:
                        raise
                    raise sqlite3.OperationalError(f"The first {done} rows are committed, then: {error}") from error
                changed += max(self.rowcount, 0)
        self.__dict__.clear()
        self._changed = changed
        return self

    @property
    def rowcount(self) -> int:
        """As sqlite3's; after executemany() the sum over all rows."""
        return super().rowcount if self._changed is None else self._changed

    def reset_rowcount(self) -> None:
        """Set `rowcount` to 0, as after a statement that matched no row."""
        self._changed = 0

    def executescript(self, script: str, /) -> GuardedCursor:
        connection = self.connection
        connection.commit()
        isolation_level = connection.isolation_level
        if isolation_level is not None:
            connection.isolation_level = None
        try:
            for statement in split_script(script):
                GuardedCursor.execute(self, statement)
                while self.fetchmany(1000):
                    pass
        finally:
            # Setting None would commit a transaction that the script has left open.
            if isolation_level is not None:
                connection.isolation_level = isolation_level
        return self

    def close(self) -> None:
        """Close the cursor, unless its connection has been closed before."""
        connection = self.connection
        with connection.statement_lock, suppress(sqlite3.ProgrammingError):
            connection.cursors.pop(ref(self), None)
            self.__dict__.clear()
            super().close()

    def __next__(self) -> Any:
        return next(self._rows) if self._rows is not None else self._fetch_next()

    fetchone = _cancelable(sqlite3.Cursor.fetchone)
    fetchall = _cancelable(sqlite3.Cursor.fetchall)
    _fetch_next = _cancelable(sqlite3.Cursor.__next__)
    _fetch_many = _cancelable(sqlite3.Cursor.fetchmany)

    def fetchmany(self, size: int | None = None) -> Any:
        """Return the next rows. Like sqlite3, return all of them if the size is not positive."""
        size = self.arraysize if size is None else size
        if self._rows is not None:
            return list(islice(self._rows, size if size > 0 else None))
        return self._fetch_many(size)

    def _keep_rows(self, fetched: list[Any]) -> None:
        """Let the caller fetch rows that have been fetched from SQLite already."""
        rows = iter(fetched)
        self.__dict__.update(
            _rows=rows,
            fetchone=lambda: next(rows, None),
            fetchall=lambda: list(rows),
        )


class DjangoCursor(SQLiteCursorWrapper, GuardedCursor):  # type: ignore[misc]
    """The cursor that Django uses: SQLiteCursorWrapper turns %s into ?, then GuardedCursor runs the statement."""


def _run_preparation(
    connection: GroupConnection, kind: StatementKind, sql: str, statement: Callable[[], object]
) -> bool:
    """Run a statement of OPTIONS["init_command"] or of a receiver of connection_created. Return False if it is skipped.

    Every new connection runs them, also on a replica and for requests that only read. So a write is skipped there, and
    PRAGMA optimize does not wait for other writers.
    """
    pragma = parse_pragma(sql) if classify_sql(sql) is StatementKind.PRAGMA else None
    if pragma is not None and pragma.name in _OPTIONAL:
        with suppress(sqlite3.OperationalError, NotPrimaryError), connection.locks.waiting_at_most(0):
            connection.run(kind, statement)
        return True
    try:
        connection.run(kind, statement)
    except NotPrimaryError:
        if connection.in_transaction and connection.is_writable:  # the node has just lost the primary role
            raise
        if "RETURNING" in sql.upper():  # the caller, such as Model.save(), needs the rows
            raise
        _warn_once(
            f"Skipped on a replica of database {connection.database_file.alias!r}: {sql[:200]!r}. OPTIONS"
            "['init_command'] or a receiver of connection_created runs it for each new connection. Run it once, in a "
            "migration."
        )
        return False
    return True


@lru_cache(maxsize=100)
def _warn_once(message: str) -> None:
    logger.warning(message)
