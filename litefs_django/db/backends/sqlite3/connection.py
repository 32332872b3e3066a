"""sqlite3's connection class, guarded: each method that can write or commit takes the path in `write_path.py`.

Django's ORM and code that uses `connection.connection` get the same guards. Errors are sqlite3's, NotPrimaryError and
CommitOutcomeUnknown.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from typing import Any

from litefs_django.db.backends.sqlite3.cursor import DjangoCursor, GuardedCursor
from litefs_django.db.backends.sqlite3.error_handling import GroupLost
from litefs_django.db.backends.sqlite3.group_connection import GroupConnection
from litefs_django.db.backends.sqlite3.large_transactions import extend, page_count
from litefs_django.db.backends.sqlite3.sql_parser import StatementKind

_create_cursor: Any = sqlite3.Connection.cursor
_ISOLATION_LEVEL: Any = sqlite3.Connection.isolation_level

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


class GuardedConnection(GroupConnection):
    def django_cursor(self) -> DjangoCursor:
        cursor: DjangoCursor = _create_cursor(self, DjangoCursor)
        return cursor

    def cursor(self, factory: Any = None) -> Any:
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
        with self.one_at_a_time:
            if self.in_transaction:
                self.execute("COMMIT")
            elif self.group is not None:  # an error in a read has ended the transaction
                self.abandon_group()

    def rollback(self) -> None:
        with self.one_at_a_time:
            try:
                if self.in_transaction:
                    self.execute("ROLLBACK")
            finally:
                self.release_writer_lock()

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
        if self.group is not None and not self.is_inherited:
            with suppress(GroupLost):
                self.roll_back_member()
        with self.statement_lock:  # Python crashes if another thread, like that of `long_reads`, runs a statement now
            # SQLite keeps its transaction and its locks until the last cursor is gone, and a traceback can keep one.
            for each in self.cursors.copy():
                if (cursor := each()) is not None:
                    with suppress(sqlite3.ProgrammingError):  # the connection is closed already
                        sqlite3.Cursor.close(cursor)
            self._close()

    def _close(self) -> None:
        self.was_in_transaction = False
        try:
            # The last connection on the machine deletes the WAL, with any commit that is not in the WAL index.
            if self.is_writable and not self.read_lock.is_open and not self.is_inherited:
                self.wal_index.try_to_repair()
        finally:
            self.wal_index.close()
            if not self.is_inherited:
                self.leave_queue()
            with closing(self.locks):
                super().close()

    def __del__(self) -> None:
        # Without `statement_lock`: after a fork, a thread that does not exist may hold it.
        with suppress(sqlite3.ProgrammingError):  # it was never open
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
        return super().isolation_level

    @isolation_level.setter
    def isolation_level(self, level: Any) -> None:
        if level is None:
            # sqlite3 would commit here, without the guards.
            self.commit()
        _ISOLATION_LEVEL.__set__(self, level)

    def backup(self, target: sqlite3.Connection, **kwargs: Any) -> None:
        if isinstance(target, GuardedConnection):
            target.raise_if_stale()
            if target.is_writable and target.in_transaction:
                # After a plain BEGIN, SQLite would copy and commit here, without the commit lock and the confirmation.
                raise sqlite3.OperationalError("destination database is in use")
            target.run(StatementKind.WRITE, lambda: self._copy_extended(target, **kwargs))
        else:
            super().backup(target, **kwargs)

    def _copy_extended(self, target: sqlite3.Connection, **kwargs: Any) -> None:
        """Copy this database without making the target smaller: LiteFS stops replicating a database that shrinks."""
        copy, pages = super().backup, page_count(target)
        if page_count(self, kwargs.get("name", "main")) >= pages:
            copy(target, **kwargs)
            return
        # A temporary file. SQLite cannot copy into the proxies that monitoring tools let sqlite3.connect() return.
        with closing(sqlite3.Connection("", isolation_level=None)) as extended:
            copy(extended, **kwargs)
            extend(extended, pages)
            extended.backup(target)

    def blobopen(self, *args: Any, readonly: bool = False, **kwargs: Any) -> sqlite3.Blob:
        self.is_customized = True  # prevents reuse: an open blob keeps a read transaction open
        open_blob = super().blobopen
        if readonly or not self.is_writable:
            return open_blob(*args, readonly=True, **kwargs)
        if not self.in_transaction:
            raise sqlite3.NotSupportedError("Open a blob for writing inside transaction.atomic().")
        return self.run(StatementKind.WRITE, lambda: open_blob(*args, readonly=False, **kwargs))


def _customizing(method: Any) -> Any:
    def customize(connection: GuardedConnection, *args: Any, **kwargs: Any) -> Any:
        connection.is_customized = connection.has_callbacks = True
        return method(connection, *args, **kwargs)

    return customize


for _name in _CUSTOMIZING:
    if hasattr(sqlite3.Connection, _name):  # some depend on the version and the build of Python
        setattr(GuardedConnection, _name, _customizing(getattr(sqlite3.Connection, _name)))
