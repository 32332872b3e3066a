"""The cursors of a guarded connection: reads run directly, everything else through the connection's `run`."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any
from weakref import ref

from django.db.backends.sqlite3.base import SQLiteCursorWrapper

from litefs_django.db.backends.sqlite3.preparation import run_preparation
from litefs_django.db.backends.sqlite3.scripts import split_script
from litefs_django.db.backends.sqlite3.sql_classifier import StatementKind
from litefs_django.db.backends.sqlite3.statements import check_statement
from litefs_django.db.backends.sqlite3.write_path import LockingConnection
from litefs_django.exceptions import NotPrimaryError


def _cancelable(fetch: Any) -> Any:
    """Wrap a fetch method of sqlite3.Cursor, so that another thread can cancel the read."""

    def guarded(cursor: Cursor, *args: int) -> Any:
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


class Cursor(sqlite3.Cursor):
    """The cursor that `connection.connection.cursor()` returns."""

    connection: LockingConnection
    _rows: Iterator[Any] | None = None
    _changed: int | None = None
    is_canceled = False

    def execute(self, sql: str, parameters: Any = (), /) -> Cursor:
        connection = self.connection
        # No method call: it takes half a microsecond, and each read runs this check.
        if connection.role_has_changed or connection.generation != connection.node_file.generation():
            connection.raise_if_stale()
        if self._rows is not None or self._changed is not None or self.is_canceled:
            self.__dict__.clear()
        connection.cursors[ref(self, connection.cursors.pop)] = time.monotonic()
        connection.record_read()  # also for a write: an IntegrityError shows that a row exists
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
        if self.connection.is_prepared:
            self.connection.run(kind, statement)
        elif not run_preparation(self.connection, kind, sql, statement):
            self.reset_rowcount()

    def executemany(self, sql: str, parameters: Iterable[Any], /) -> Cursor:
        connection = self.connection
        connection.raise_if_stale()
        kind, sql = check_statement(connection, sql, ())
        if kind not in (StatementKind.DML, StatementKind.WRITE):
            # sqlite3 would run BEGIN, COMMIT and some PRAGMAs.
            raise sqlite3.ProgrammingError("executemany() can only execute DML statements.")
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

    def _execute_each(self, sql: str, parameters: Iterable[Any]) -> Cursor:
        """Run executemany() in autocommit mode: one transaction per row, and no lock while the iterator works."""
        changed = 0
        with self.connection.waiting_once():
            for done, row in enumerate(parameters):
                try:
                    Cursor.execute(self, sql, row)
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

    def executescript(self, script: str, /) -> Cursor:
        connection = self.connection
        connection.commit()
        isolation_level = connection.isolation_level
        if isolation_level is not None:
            connection.isolation_level = None
        try:
            for statement in split_script(script):
                Cursor.execute(self, statement)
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


class GuardedCursor(SQLiteCursorWrapper, Cursor):  # type: ignore[misc]
    """The cursor that Django uses: SQLiteCursorWrapper turns %s into ?, then Cursor runs the statement."""
