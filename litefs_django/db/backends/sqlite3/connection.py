"""The sqlite3 connection to a database on LiteFS, which Django keeps as `connection.connection`.

Each method of sqlite3's connection that reads, writes or commits is replaced here, or refused. `guards.py` has the
rules that the replacements follow, and explains the terms.
"""

import sqlite3
import sys
from contextlib import closing
from functools import partial
from typing import Any

from django.db.backends.sqlite3 import _functions

from litefs_django.db.backends.sqlite3.cursor import DjangoCursor, GuardedCursor
from litefs_django.db.backends.sqlite3.guards import ConnectionGuards
from litefs_django.db.backends.sqlite3.idle_closing import IdleCloser
from litefs_django.db.backends.sqlite3.sql_parser import StatementKind
from litefs_django.db.backends.sqlite3.writing.large_transactions import extend, page_count
from litefs_django.system.interrupts import run_locked, run_with_cleanup

# sqlite3's own versions of what GuardedConnection overrides.
_create_cursor: Any = sqlite3.Connection.cursor
_ISOLATION_LEVEL: Any = sqlite3.Connection.isolation_level

# Methods that change the connection itself. The end of this module wraps each of them with `_customizing`.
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


class GuardedConnection(ConnectionGuards):
    """A connection that confirms each commit, and never reads a mix of two databases. `opening.py` creates it."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        references_before = sys.getrefcount(self)
        # Lets another thread close this connection while it is stale and idle.
        self.closer = IdleCloser(self)
        super().__init__(*args, **kwargs)
        # The pool counts references to find out if the site still holds this connection, and has to ignore those of the
        # connection's own parts. So create each new part that refers to `self` before this line.
        self.own_references = sys.getrefcount(self) - references_before

    # Cursors and transactions. sqlite3's own methods would use a plain cursor, or none.

    def django_cursor(self) -> DjangoCursor:
        """Return a cursor that accepts Django's placeholders, and whose statements may join a group."""
        try:
            cursor: DjangoCursor = _create_cursor(self, DjangoCursor)
        except sqlite3.ProgrammingError:
            if not self.was_closed_as_stale:
                raise
            # Django retries only statements. The first one on this cursor makes it open a new connection.
            cursor = DjangoCursor(self)
        return cursor

    def cursor(self, factory: Any = None) -> Any:
        if self.was_closed_as_stale:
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
        run_locked(self.operation_lock, self._end_transaction, "COMMIT")

    def rollback(self) -> None:
        # Other writers must get the lock even if ROLLBACK fails, or SQLite has already ended the transaction.
        cleanup = self.transaction.locks.release_writer_lock
        run_locked(self.operation_lock, run_with_cleanup, cleanup, self._end_transaction, "ROLLBACK")

    def _end_transaction(self, sql: str) -> None:
        if self.in_transaction:
            self.execute(sql)

    def __exit__(self, exc_type: Any, *exc_info: Any) -> Any:
        """End `with connection:` as sqlite3 does, but through the `commit` and `rollback` above."""
        if exc_type is not None:
            self.rollback()
            return False
        try:
            self.commit()
        except BaseException:
            self.rollback()
            raise
        return False

    # Settings. Django also uses them on a connection that was closed as stale, so `closer` keeps the isolation level.

    @property
    def autocommit(self) -> int:
        """Always the mode in which `isolation_level` decides. The other modes commit without `run`."""
        return sqlite3.LEGACY_TRANSACTION_CONTROL

    @autocommit.setter
    def autocommit(self, value: object) -> None:
        raise sqlite3.NotSupportedError("Use Django's set_autocommit() instead of sqlite3's autocommit attribute.")

    @property
    def isolation_level(self) -> Any:
        """As sqlite3's: None is autocommit; "" begins a transaction before DML."""
        return self.closer.isolation_level if self.was_closed_as_stale else super().isolation_level

    @isolation_level.setter
    def isolation_level(self, level: Any) -> None:
        if level is None:
            # sqlite3 would commit here, without `run`.
            self.commit()
        run_locked(self.reads.statement_lock, self._set_isolation_level, level)
        # Django sets the level after opening, and at the end of atomic(). Until then, the connection is reserved: the
        # watcher must not close it, even if it looks idle.
        self.closer.is_reserved = False

    def _set_isolation_level(self, level: Any) -> None:
        if self.was_closed_as_stale:
            self.closer.isolation_level = level
        else:
            _ISOLATION_LEVEL.__set__(self, level)

    # Copies and blobs, which read and write without a cursor.

    def backup(self, target: sqlite3.Connection, **kwargs: Any) -> None:
        """Copy this database to `target`. If that is on LiteFS, the copy is a write like any other."""
        run_locked(self.operation_lock, partial(self._backup, target, **kwargs))

    def _backup(self, target: sqlite3.Connection, **kwargs: Any) -> None:
        self.raise_if_replaced()
        if isinstance(target, GuardedConnection):
            target.role.raise_if_stale()
            if target.is_writable and target.in_transaction:
                # After a plain BEGIN, SQLite would copy and commit here, without the commit lock and the confirmation.
                raise sqlite3.OperationalError("destination database is in use")
            # This read needs no second check: the copy commits only on the primary, which receives no replacement.
            target.run(StatementKind.WRITE, lambda: self._copy_without_shrinking(target, **kwargs))
        else:
            super().backup(target, **kwargs)
            self.raise_if_replaced()
        self.saved_reads.wait()

    def _copy_without_shrinking(self, target: sqlite3.Connection, **kwargs: Any) -> None:
        """Copy this database without making the target smaller: LiteFS stops replicating a database that shrinks."""
        copy = super().backup
        pages = page_count(target)
        if page_count(self, kwargs.get("name", "main")) >= pages:
            copy(target, **kwargs)
            return
        # Add free pages in a temporary database, which the name "" creates. Avoid sqlite3.connect(): monitoring tools
        # make it return a proxy, and SQLite cannot copy into that.
        with closing(sqlite3.Connection("", isolation_level=None)) as extended:
            copy(extended, **kwargs)
            extend(extended, pages)
            extended.backup(target)

    def serialize(self, **kwargs: Any) -> bytes:
        return run_locked(self.operation_lock, partial(self._serialize, **kwargs))

    def _serialize(self, **kwargs: Any) -> bytes:
        self.raise_if_replaced()
        content = super().serialize(**kwargs)
        self.raise_if_replaced()
        self.saved_reads.wait()
        return content

    def blobopen(self, *args: Any, **kwargs: Any) -> sqlite3.Blob:
        return run_locked(self.operation_lock, partial(self._open_blob, *args, **kwargs))

    def _open_blob(self, *args: Any, readonly: bool = False, **kwargs: Any) -> sqlite3.Blob:
        # An open blob keeps a read transaction open. That rules out the pool, and would hide the commits of groups.
        self.setup.is_custom = True
        self.raise_if_replaced()
        self.counters.apply()
        open_blob = super().blobopen
        # sqlite3 opens blobs for writing by default. On a replica, such a caller can at least read.
        if readonly or not self.is_writable:
            blob = self._open_blob_for_reading(*args, **kwargs)
        elif self.in_transaction:
            self.has_opened_blob = True
            # The writer lock must come first, or another commit could follow the wait.
            self.run(StatementKind.WRITE, self.saved_reads.wait)
            blob = self.run(StatementKind.WRITE, lambda: open_blob(*args, readonly=False, **kwargs))
        else:
            # SQLite would commit when the blob is closed, without `run`.
            raise sqlite3.NotSupportedError("Open a blob for writing inside transaction.atomic().")
        # The connection is not idle while the blob is open.
        self.closer.add_blob(blob)
        return blob

    def _open_blob_for_reading(self, *args: Any, **kwargs: Any) -> sqlite3.Blob:
        blob = super().blobopen(*args, readonly=True, **kwargs)
        try:
            self.raise_if_replaced()
            self.saved_reads.wait()
        except BaseException:
            blob.close()
            raise
        return blob


def _customizing(method: Any) -> Any:
    """Wrap a method of sqlite3.Connection, so that a call marks the connection as custom.

    The pool does not keep a custom connection, because the next request would inherit the change. Its statements join
    no group, because the group's connection lacks the change.
    """

    def customize(connection: GuardedConnection, *args: Any, **kwargs: Any) -> Any:
        # Django's own SQL functions are the same on each connection, so they do not count. Only the calling module
        # identifies them. A list of names, or a flag around Django's get_new_connection(), would not: code can patch
        # that method, and replace functions under the same names.
        is_from_django = sys._getframe(1).f_globals is vars(_functions)
        if not is_from_django:
            connection.setup.is_custom = True
        # Setting the counters runs SQL, which a new authorizer or trace callback must not see.
        connection.counters.apply()
        return run_locked(connection.reads.statement_lock, partial(method, connection, *args, **kwargs))

    return customize


for _name in _CUSTOMIZING:
    # Some of the methods depend on the build of Python.
    if hasattr(sqlite3.Connection, _name):
        setattr(GuardedConnection, _name, _customizing(getattr(sqlite3.Connection, _name)))
