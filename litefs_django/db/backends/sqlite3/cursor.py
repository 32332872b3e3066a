"""The cursors of a guarded connection: reads run directly, everything else through the connection's `run`."""

from __future__ import annotations

import logging
import sqlite3
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing, suppress
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any
from weakref import ref

from django.db.backends.sqlite3.base import SQLiteCursorWrapper

from litefs_django import current_request
from litefs_django._litefs.system.interrupts import run_locked, run_with_cleanup
from litefs_django.db.backends.sqlite3.sql_parser import StatementKind, classify_sql, parse_pragma, split_script
from litefs_django.db.backends.sqlite3.statement_checks import check_statement
from litefs_django.db.backends.sqlite3.writing.group_queue import Statement, is_portable
from litefs_django.db.backends.sqlite3.writing.transaction import State
from litefs_django.exceptions import NotPrimaryError

if TYPE_CHECKING:
    from litefs_django.db.backends.sqlite3.connection import GuardedConnection

logger = logging.getLogger("litefs_django.db")

# PRAGMAs that SQLite itself skips if the database is busy.
_OPTIONAL = {"optimize", "wal_checkpoint"}
# Errors that do not depend on the content of the database. Checking it would fail in the same way.
_NOT_READ = {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_PROTOCOL, sqlite3.SQLITE_INTERRUPT}

_DESCRIPTION: Any = sqlite3.Cursor.description


class GuardedCursor(sqlite3.Cursor):
    """The cursor that `connection.connection.cursor()` returns.

    A write outside of a transaction has ended when execute() returns, maybe on another connection. `_rows` and `_shown`
    then have the rows and the attributes that sqlite3's cursor would have.
    """

    connection: GuardedConnection
    is_canceled = _is_closed = False
    _rows: deque[Any] | None = None
    _shown: Mapping[str, Any] = {}

    def execute(self, sql: str, parameters: Any = (), /) -> GuardedCursor:
        connection = self.connection
        role, reads = connection.role, connection.reads
        # Faster than `raise_if_stale` alone, and each read runs this check.
        node = role.node_file
        if role.has_changed or role.generation != node.generation():
            role.raise_if_stale()
        if role.role_changes < node.role_changes() and connection.setup.is_complete:
            role.raise_if_stale()
        if reads.is_canceling:
            reads.wait_for_cancellation()  # otherwise the watcher could also cancel the retry of a read
        if self._shown or self._rows or self.is_canceled:
            self._forget_result()
        reads.cursors[ref(self, reads.forget_cursor)] = time.monotonic()
        connection.record_read()  # also for a write: an IntegrityError shows that a row exists
        if not sql.startswith("SELECT "):
            kind, sql = check_statement(connection, sql, parameters)
            if kind is not StatementKind.READ:
                self._execute_guarded(kind, sql, parameters)
                return self
        if not connection.in_transaction:
            connection.prepare_read()
        try:
            run_locked(reads.statement_lock, self._read, sql, parameters)
            return self
        except sqlite3.OperationalError as error:
            reads.raise_if_interrupted(error)
            role.raise_if_unavailable(error)
            raise
        except BaseException:
            run_locked(reads.statement_lock, self._end_statement)  # a traceback would keep its read lock
            raise

    def _read(self, sql: str, parameters: Any) -> None:
        connection = self.connection
        if connection.is_abandoned:
            connection.role.raise_if_stale()
        if connection.reads.canceled_transaction is not None:
            connection.reads.raise_if_canceled()
        if connection.counters.pending:
            connection.counters.apply()
        try:
            super().execute(sql, parameters)
        except sqlite3.DatabaseError as error:
            if getattr(error, "sqlite_errorcode", 0) & 0xFF not in _NOT_READ:
                connection.raise_if_index_is_outdated(error)
                connection.raise_if_replaced()
            raise
        self._shown = {}
        try:
            connection.raise_if_replaced()
        except sqlite3.Error:
            self._end_statement()
            raise

    def _end_statement(self) -> bool:
        """End a statement that has rows to fetch, which commits it outside of a transaction. False if there is none."""
        if is_open := not self._is_closed and _DESCRIPTION.__get__(self) is not None:
            with suppress(sqlite3.ProgrammingError):  # the connection is closed
                super().execute("")
        return is_open

    def _execute_guarded(self, kind: StatementKind, sql: str, parameters: Any) -> None:
        connection, execute, fetchall = self.connection, super().execute, super().fetchall
        errors: list[BaseException] = []

        def run() -> None:
            if kind is not StatementKind.ROLLBACK:
                connection.reads.raise_if_canceled()
            try:
                execute(sql, parameters)
                self._shown = {}
                # A statement with RETURNING commits when its last row is fetched, which must happen under the commit
                # lock.
                if not connection.in_transaction and self.description is not None:
                    self._rows = deque(fetchall())
            except BaseException as error:
                if hasattr(error, "sqlite_errorcode") or not self._end_statement() or connection.in_transaction:
                    raise
                errors.append(error)  # a row cannot be converted, or a signal has arrived: first confirm the commit

        self._run(kind, sql, partial(run_locked, connection.reads.statement_lock, run))
        if errors:
            raise errors.pop()

    def _run(self, kind: StatementKind, sql: str, statement: Callable[[], object]) -> None:
        if self.connection.setup.is_complete:
            self.connection.run(kind, statement)
        elif not _run_preparation(self.connection, kind, sql, statement):
            self.reset_rowcount()

    def executemany(self, sql: str, parameters: Iterable[Any], /) -> GuardedCursor:
        connection = self.connection
        connection.role.raise_if_stale()
        kind, sql = check_statement(connection, sql, ())
        if kind not in (StatementKind.DML, StatementKind.WRITE):
            # sqlite3 would run BEGIN, COMMIT and some PRAGMAs.
            raise sqlite3.ProgrammingError("executemany() can only execute DML statements.")
        self._forget_result()
        begins = kind is StatementKind.DML and connection.isolation_level is not None
        if not connection.is_writable or connection.in_transaction or begins:
            execute = super().executemany

            def statement() -> None:
                connection.role.writes_file.end_statement()  # the iterator may block, which is not a LiteFS hang
                execute(sql, parameters)

            connection.record_read()
            self._run(kind, sql, statement)
        else:
            changed = connection.transaction.confirmation.run_waiting_once(lambda: self._execute_each(sql, parameters))
            self._shown = {**self._shown, "rowcount": changed if kind is StatementKind.DML else -1}
        return self

    def _execute_each(self, sql: str, parameters: Iterable[Any]) -> int:
        """Run executemany() in autocommit mode: one transaction per row, and no lock while the iterator works."""
        self._fetch(sqlite3.Cursor.executemany, sql, ())  # ends the last statement, and compiles this one
        changed = 0
        with closing(GuardedCursor(self.connection)) as cursor:
            for done, row in enumerate(parameters):
                try:
                    cursor.execute(sql, row).fetchall()
                except (sqlite3.OperationalError, NotPrimaryError) as error:
                    if not done:
                        raise
                    raise sqlite3.OperationalError(f"The first {done} rows are committed, then: {error}") from error
                changed += cursor.rowcount
        self._shown = {**self._shown, "description": cursor.description}
        return changed

    def executescript(self, script: str, /) -> GuardedCursor:
        connection = self.connection
        connection.commit()
        connection.role.raise_if_stale()
        super().executescript("")  # fails if the cursor is closed
        isolation_level = connection.isolation_level

        def run() -> None:
            connection.isolation_level = None
            with closing(GuardedCursor(connection)) as cursor:
                for statement in split_script(script):
                    cursor.execute(statement)
                    while cursor.fetchmany(1000):
                        pass

        def restore() -> None:
            if isolation_level is not None:  # setting None would commit a transaction that the script has left open
                connection.isolation_level = isolation_level

        run_with_cleanup(restore, run)
        return self

    def close(self) -> None:
        """Close the cursor, unless its connection has been closed before."""
        try:
            run_locked(self.connection.reads.statement_lock, self._close)
        except BaseException:
            run_locked(self.connection.reads.statement_lock, self._close)
            raise

    def _close(self) -> None:
        if self._rows or self.is_canceled:
            self._shown, self._rows, self.is_canceled = {**self._shown, "rowcount": self.rowcount}, None, False
        with suppress(sqlite3.ProgrammingError):
            super().close()
            self._is_closed = True
        self.connection.reads.cursors.pop(ref(self), None)

    # The result.

    @property
    def description(self) -> Any:
        return self._shown.get("description", super().description)

    @property
    def lastrowid(self) -> Any:
        return self._shown.get("lastrowid", super().lastrowid)

    @property
    def rowcount(self) -> int:
        count: int = self._shown.get("rowcount", super().rowcount)
        return min(count, 0) if self._rows else count  # sqlite3 counts after the last row

    def reset_rowcount(self) -> None:
        """Set `rowcount` to 0, as after a statement that matched no row."""
        self._shown = {**self._shown, "rowcount": 0}

    def _forget_result(self) -> None:
        """Keep only the attributes that sqlite3 keeps until an execute() succeeds."""
        kept = {"description": self.description} if self._is_closed else {}
        self._shown, self._rows, self.is_canceled = {"lastrowid": self.lastrowid, **kept}, None, False

    def __next__(self) -> Any:
        return self._rows.popleft() if self._rows else self._fetch(sqlite3.Cursor.__next__)

    def fetchone(self) -> Any:
        return self._rows.popleft() if self._rows else self._fetch(sqlite3.Cursor.fetchone)

    def fetchall(self) -> Any:
        return self.fetchmany(len(self._rows)) if self._rows else self._fetch(sqlite3.Cursor.fetchall)

    def fetchmany(self, size: int | None = None) -> Any:
        """Return the next rows. Like sqlite3, return all of them if the size is not positive."""
        size = self.arraysize if size is None else size
        if rows := self._rows:
            return [rows.popleft() for _ in range(size if 0 < size < len(rows) else len(rows))]
        return self._fetch(sqlite3.Cursor.fetchmany, size)

    def _fetch(self, fetch: Any, *args: Any) -> Any:
        """Call a method of sqlite3.Cursor that reads, so that another thread can cancel the read."""
        return run_locked(self.connection.reads.statement_lock, self._fetch_locked, fetch, args)

    def _fetch_locked(self, fetch: Any, args: tuple[Any, ...]) -> Any:
        if self.is_canceled:
            raise self.connection.reads.as_canceled()
        try:
            return fetch(self, *args)
        except sqlite3.OperationalError as error:
            self.connection.reads.raise_if_interrupted(error)
            self.connection.role.raise_if_unavailable(error)
            raise


class DjangoCursor(SQLiteCursorWrapper, GuardedCursor):  # type: ignore[misc]
    """The cursor that Django uses: SQLiteCursorWrapper turns %s into ?, then GuardedCursor runs the statement."""

    def _execute_guarded(self, kind: StatementKind, sql: str, parameters: Any) -> None:
        """Run a single statement in a group if other threads write, too. If it is not saved, run it alone."""
        connection, locks, run_alone = self.connection, self.connection.transaction.locks, super()._execute_guarded
        if kind is not StatementKind.DML or connection.find_queue is None or not self._may_join_group():
            run_alone(kind, sql, parameters)
            return
        queue, began = connection.find_queue(), time.monotonic()

        def write(has_company: bool) -> None:
            if has_company and is_portable(parameters) and not current_request.may_have_run():
                current_request.raise_if_forwarding()
                if result := queue.run(Statement(sql, parameters), locks.timeout):
                    rowid = connection.counters.add(result.rowid, result.rowcount, result.total_changes)
                    self._shown = {"description": result.description, "rowcount": result.rowcount, "lastrowid": rowid}
                    self._rows = deque(result.rows)
                    return
            locks.run_having_waited(time.monotonic() - began, run_alone, kind, sql, parameters)

        queue.run_as_writer(write)

    def _may_join_group(self) -> bool:
        """Return True if a write commits by itself, and has the same effect on another connection."""
        connection, setup = self.connection, self.connection.setup
        if self._is_closed or connection.in_transaction or connection.isolation_level is not None:
            return False
        if setup.is_custom or not setup.is_complete or self.row_factory or connection.text_factory is not str:
            return False
        # Until its last row is fetched, a query keeps the connection from seeing the commits of another one.
        cursors = filter(None, [each() for each in connection.reads.cursors.copy()])
        return connection.transaction.state is State.WRITABLE and not any(map(_DESCRIPTION.__get__, cursors))


def _run_preparation(
    connection: GuardedConnection, kind: StatementKind, sql: str, statement: Callable[[], object]
) -> bool:
    """Run a statement of OPTIONS["init_command"] or of a receiver of connection_created. Return False if it is skipped.

    Every new connection runs them, also on a replica and for requests that only read. So a write is skipped there, and
    PRAGMA optimize does not wait for other writers.
    """
    pragma = parse_pragma(sql) if classify_sql(sql) is StatementKind.PRAGMA else None
    if pragma is not None and pragma.name in _OPTIONAL:
        locks = connection.transaction.locks
        with suppress(sqlite3.OperationalError, NotPrimaryError):
            locks.run_having_waited(locks.timeout, connection.run, kind, statement)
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
