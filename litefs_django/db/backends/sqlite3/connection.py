"""sqlite3's connection class, guarded: each method that can write or commit goes through its `Transaction`.

Django's ORM and code that uses `connection.connection` get the same guards. Errors are sqlite3's, NotPrimaryError and
CommitOutcomeUnknown.
"""

from __future__ import annotations

import os
import sqlite3
import sys
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any, TypeVar
from weakref import proxy

from django.db.backends.sqlite3 import _functions

from litefs_django import current_request
from litefs_django._litefs.system.interrupts import run_locked, run_with_cleanup
from litefs_django.db.backends.sqlite3.connection_state import Counters, Setup
from litefs_django.db.backends.sqlite3.cursor import DjangoCursor, GuardedCursor
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.backends.sqlite3.error_handling import is_storage_error
from litefs_django.db.backends.sqlite3.idle_closing import IdleCloser
from litefs_django.db.backends.sqlite3.reading.announced_rows import wait_until_applied
from litefs_django.db.backends.sqlite3.reading.long_reads import OpenReads
from litefs_django.db.backends.sqlite3.reading.read_lock import shared_read_lock
from litefs_django.db.backends.sqlite3.role_tracking import Change, RoleTracker
from litefs_django.db.backends.sqlite3.sql_parser import StatementKind
from litefs_django.db.backends.sqlite3.writing.group_queue import GroupQueue
from litefs_django.db.backends.sqlite3.writing.large_transactions import extend, page_count
from litefs_django.db.backends.sqlite3.writing.standby_wait import UnconfirmedReads
from litefs_django.db.backends.sqlite3.writing.transaction import Transaction

T = TypeVar("T")

_create_cursor: Any = sqlite3.Connection.cursor
_IN_TRANSACTION: Any = sqlite3.Connection.in_transaction
_ISOLATION_LEVEL: Any = sqlite3.Connection.isolation_level

_WRITES = (StatementKind.DML, StatementKind.WRITE)

# Methods that change the connection itself.
_CUSTOMIZING = (
    "create_aggregate",
    "create_collation",
    "create_function",
    "create_window_function",
    "deserialize",
    "enable_load_extension",
    "set_authorizer",
    "set_progress_handler",
    "set_trace_callback",
    "setconfig",
    "setlimit",
)


class GuardedConnection(sqlite3.Connection):
    """A connection to a database on LiteFS. DESIGN.md describes its parts."""

    find_queue: Callable[[], GroupQueue] | None = None  # None if its statements join no group
    is_closed = False
    is_abandoned = False  # True if it was closed because it is stale. It then behaves like any stale connection.
    _checked_period: object = None  # of the process's read lock, or of a replica's transaction

    def __init__(
        self,
        *args: Any,
        database_file: DatabaseFile,
        is_writable: bool,
        device: int,
        generation: int | None,
        role_changes: int,
        **kwargs: Any,
    ) -> None:
        references = sys.getrefcount(self)
        self.database_file = database_file
        self.is_writable = is_writable  # True if it was opened on the primary; never changes
        self.one_at_a_time = threading.RLock()  # threads that share a connection share its locks, too
        self._process = os.getpid()
        self.closer = IdleCloser(self)
        self.role = RoleTracker(self, database_file, is_writable, device, generation, role_changes)
        self.read_lock = shared_read_lock(database_file.path, device, database_file.node_file)
        self.reads = OpenReads(self, database_file)
        self.transaction = Transaction(self, self.role, kwargs["timeout"])
        self.setup = Setup(self)
        self.counters = Counters(self)
        super().__init__(*args, **kwargs)
        self.own_references = sys.getrefcount(self) - references  # from the parts above; see pool.keep()
        # Python does not collect a cycle that goes through an SQL function.
        counters = proxy(self.counters)
        super().create_function("total_changes", 0, lambda: counters.total_changes())

    @property
    def is_inherited(self) -> bool:
        """True if a parent process opened the connection: SQLite's locks belong to that process."""
        return self._process != os.getpid()

    @property
    def in_transaction(self) -> bool:
        return not self.is_abandoned and _IN_TRANSACTION.__get__(self)

    @property
    def total_changes(self) -> int:
        return self.counters.total_changes()

    def run(self, kind: StatementKind, statement: Callable[[], T]) -> T:
        """Run anything but a plain read."""
        note = self.reads.note_transaction
        result: T = run_locked(self.one_at_a_time, run_with_cleanup, note, self._run, kind, statement)
        return result

    def _run(self, kind: StatementKind, statement: Callable[[], T]) -> T:
        if self.is_abandoned:
            self.role.raise_if_stale()
        if kind is not StatementKind.WRITE and not self.in_transaction:
            if not self.is_writable:
                self.read_lock.pause()
                wait_until_applied(self.database_file)
            if not self.is_writable or kind in (StatementKind.BEGIN, StatementKind.SAVEPOINT):  # no writer lock
                self.raise_if_replaced()  # in the transaction, Django could not open a new connection
            self.reads.begin_transaction()
        request = current_request.get() if self.setup.is_complete else None  # no request causes setup writes
        if request is not None and request.may_have_run and kind in _WRITES and self.is_writable:
            raise self.database_file.as_not_primary_error("The former primary may have run this request.")
        self.counters.are_zero = False
        try:
            if self.counters.pending:
                run_locked(self.reads.statement_lock, self.counters.apply)
            return self.transaction.run(kind, statement, [request])
        except sqlite3.OperationalError as error:
            self.reads.raise_if_interrupted(error)
            raise

    def prepare_read(self) -> None:
        """Call this before a read outside of a transaction."""
        if self.role.generation is not None and self.read_lock.prepare_read() and self.is_writable:
            self.transaction.wal_index.try_to_repair()  # otherwise only the replicas would show a dead writer's commit
        elif not self.is_writable:
            wait_until_applied(self.database_file)

    def raise_if_replaced(self) -> None:
        """Do the same as `RoleTracker.raise_if_replaced`, unless a lock has kept LiteFS out since the last call."""
        is_read_transaction = not self.is_writable and self.in_transaction
        period = self.reads.last_transaction if is_read_transaction else self.read_lock.period
        if period is not None and period is self._checked_period:
            return
        if is_read_transaction and not run_locked(self.reads.statement_lock, self._take_read_lock):
            period = None
        try:
            run_locked(self.reads.statement_lock, self.role.raise_if_replaced)
        except sqlite3.DatabaseError as error:
            self.raise_if_index_is_outdated(error)
            raise
        self._checked_period = period

    def _take_read_lock(self) -> bool:
        """Return True if the transaction has the lock until its end. A query without tables takes none."""
        try:
            return bool(sqlite3.Cursor(self).execute("PRAGMA main.schema_version").fetchall())
        except sqlite3.DatabaseError:  # an authorizer refuses the PRAGMA, or the check will find the cause
            return False

    def raise_if_index_is_outdated(self, error: sqlite3.Error) -> None:
        """Raise as `RoleTracker.raise_if_stale` if an old header of the WAL index has caused this error of a read."""
        if is_storage_error(error) and self.transaction.wal_index.discard_if_outdated():
            self.role.mark_unusable(Change.UNSEEN_TRANSACTION)
            self.role.raise_if_stale()

    def record_read(self) -> None:
        """Let the response to the current request wait until the standby has what the request reads."""
        request = current_request.get()
        file = self.database_file
        if request is None or file.alias in request.reads:
            return
        # A request that was meant to write reads from a replica only if this node has just lost the primary role.
        may_answer_saved = request.is_write or (request.has_written and self.is_writable)
        if may_answer_saved:
            request.reads[file.alias] = UnconfirmedReads(file, self.role.received_file, self.transaction.wal_index)

    def django_cursor(self) -> DjangoCursor:
        try:
            cursor: DjangoCursor = _create_cursor(self, DjangoCursor)
        except sqlite3.ProgrammingError:
            if not self.is_abandoned:
                raise
            cursor = DjangoCursor(self)  # its first statement makes Django open a new connection
        return cursor

    def cursor(self, factory: Any = None) -> Any:
        if self.is_abandoned:
            self.role.raise_if_stale()
        cursor = super().cursor(factory or GuardedCursor)
        if not isinstance(cursor, GuardedCursor):
            raise sqlite3.NotSupportedError(f"{factory} is not supported: its writes would bypass the checks.")
        return cursor

    def execute(self, *args: Any) -> Any:
        return self.cursor().execute(*args)

    def executemany(self, *args: Any) -> Any:
        return self.cursor().executemany(*args)

    def executescript(self, script: str) -> Any:
        return self.cursor().executescript(script)

    def commit(self) -> None:
        run_locked(self.one_at_a_time, self._end_transaction, "COMMIT")

    def rollback(self) -> None:
        release = self.transaction.locks.release_writer_lock
        run_locked(self.one_at_a_time, run_with_cleanup, release, self._end_transaction, "ROLLBACK")

    def _end_transaction(self, sql: str) -> None:
        if self.in_transaction:
            self.execute(sql)

    def __exit__(self, exc_type: Any, *exc_info: Any) -> Any:
        if exc_type is not None:
            self.rollback()
            return False
        try:
            self.commit()
        except BaseException:
            self.rollback()
            raise
        return False

    def close(self) -> None:
        queue = None if self.find_queue is None else self.find_queue()
        if queue is not None and not queue.writers:
            queue.close_connection()  # the site may remove the file next
        # Python crashes if another thread runs a statement now.
        run_locked(self.reads.statement_lock, run_with_cleanup, self.close_with_cursors, lambda: None)

    def checks_foreign_keys(self) -> bool:
        def read() -> bool:
            return sqlite3.Cursor(self).execute("PRAGMA foreign_keys").fetchall() != [(0,)]

        try:
            return run_locked(self.reads.statement_lock, read)
        except sqlite3.Error:  # it is closed, or an authorizer refuses the PRAGMA
            return self.closer.checked_foreign_keys

    def close_with_cursors(self) -> None:
        # SQLite keeps its transaction and its locks until the last cursor is gone, and a traceback can keep one.
        for each in self.reads.cursors.copy():
            cursor = each()
            if cursor is not None:
                cursor.close()
        self._close()

    def _close(self) -> None:
        self.reads.was_in_transaction = False
        self.transaction.spill_guard.close_buffer()
        try:
            # The last connection on the machine deletes the WAL, with any commit that is not in the WAL index.
            if self.is_writable and not self.read_lock.is_open and not self.is_inherited:
                self.transaction.wal_index.try_to_repair()
        finally:
            self.transaction.wal_index.close()
            self.role.changes.stop()
            with closing(self.transaction.locks):
                super().close()
            # Only now may another thread open a new database of this name.
            self.role.changes.file.close()
            self.is_closed = True

    def __del__(self) -> None:
        # Without `statement_lock`: after a fork, a thread that does not exist may hold it.
        with suppress(sqlite3.ProgrammingError, AttributeError):  # it was never open
            self._close()

    @property
    def autocommit(self) -> int:
        """sqlite3.LEGACY_TRANSACTION_CONTROL: the other modes of Python 3.12 commit without the guards."""
        return -1

    @autocommit.setter
    def autocommit(self, value: object) -> None:
        raise sqlite3.NotSupportedError("Use Django's set_autocommit() instead of sqlite3's autocommit attribute.")

    @property
    def isolation_level(self) -> Any:
        """As sqlite3's: None is autocommit; "" begins a transaction before DML."""
        return self.closer.isolation_level if self.is_abandoned else super().isolation_level

    @isolation_level.setter
    def isolation_level(self, level: Any) -> None:
        if level is None:
            # sqlite3 would commit here, without the guards.
            self.commit()
        run_locked(self.reads.statement_lock, self._set_isolation_level, level)
        self.closer.is_reserved = False

    def _set_isolation_level(self, level: Any) -> None:
        if self.is_abandoned:
            self.closer.isolation_level = level
        else:
            _ISOLATION_LEVEL.__set__(self, level)

    def backup(self, target: sqlite3.Connection, **kwargs: Any) -> None:
        run_locked(self.one_at_a_time, partial(self._backup, target, **kwargs))

    def _backup(self, target: sqlite3.Connection, **kwargs: Any) -> None:
        self.raise_if_replaced()
        if isinstance(target, GuardedConnection):
            target.role.raise_if_stale()
            if target.is_writable and target.in_transaction:
                # After a plain BEGIN, SQLite would copy and commit here, without the commit lock and the confirmation.
                raise sqlite3.OperationalError("destination database is in use")
            target.run(StatementKind.WRITE, lambda: self._copy_extended(target, **kwargs))
        else:
            super().backup(target, **kwargs)
            self.raise_if_replaced()

    def _copy_extended(self, target: sqlite3.Connection, **kwargs: Any) -> None:
        """Copy this database without making the target smaller: LiteFS stops replicating a database that shrinks."""
        copy = super().backup
        pages = page_count(target)
        if page_count(self, kwargs.get("name", "main")) >= pages:
            copy(target, **kwargs)
            return
        # A temporary file. SQLite cannot copy into the proxies that monitoring tools let sqlite3.connect() return.
        with closing(sqlite3.Connection("", isolation_level=None)) as extended:
            copy(extended, **kwargs)
            extend(extended, pages)
            extended.backup(target)

    def serialize(self, **kwargs: Any) -> bytes:
        return run_locked(self.one_at_a_time, partial(self._serialize, **kwargs))

    def _serialize(self, **kwargs: Any) -> bytes:
        self.raise_if_replaced()
        content = super().serialize(**kwargs)
        self.raise_if_replaced()
        return content

    def blobopen(self, *args: Any, **kwargs: Any) -> sqlite3.Blob:
        def open_and_remember() -> sqlite3.Blob:
            blob = self._open_blob(*args, **kwargs)
            self.closer.add_blob(blob)
            return blob

        return run_locked(self.one_at_a_time, open_and_remember)

    def _open_blob(self, *args: Any, readonly: bool = False, **kwargs: Any) -> sqlite3.Blob:
        self.setup.is_custom = True  # an open blob keeps a read transaction open
        self.raise_if_replaced()
        self.counters.apply()
        open_blob = super().blobopen
        if readonly or not self.is_writable:
            return self._open_blob_for_reading(*args, **kwargs)
        if not self.in_transaction:
            raise sqlite3.NotSupportedError("Open a blob for writing inside transaction.atomic().")
        return self.run(StatementKind.WRITE, lambda: open_blob(*args, readonly=False, **kwargs))

    def _open_blob_for_reading(self, *args: Any, **kwargs: Any) -> sqlite3.Blob:
        blob = super().blobopen(*args, readonly=True, **kwargs)
        try:
            self.raise_if_replaced()
        except BaseException:
            blob.close()
            raise
        return blob


def _customizing(method: Any) -> Any:
    def customize(connection: GuardedConnection, *args: Any, **kwargs: Any) -> Any:
        # Django's own functions are the same on each connection, so they prevent neither reuse nor groups. Only the
        # caller identifies them: patched code can add others during the same call of Django, under the same names.
        is_from_django = sys._getframe(1).f_globals is vars(_functions)
        connection.setup.is_custom |= not is_from_django
        connection.counters.apply()
        return run_locked(connection.reads.statement_lock, partial(method, connection, *args, **kwargs))

    return customize


for _name in _CUSTOMIZING:
    if hasattr(sqlite3.Connection, _name):  # some depend on the version and the build of Python
        setattr(GuardedConnection, _name, _customizing(getattr(sqlite3.Connection, _name)))
