"""The path of a write: locks, checks and commit.

1. Take the writer lock: the queue of writers on this machine.
2. Check that this node is still the primary, and that the last writer has not died in its commit (`wal_index.py`).
3. Run the statements.
4. Take the commit lock. The supervisor takes it to stop LiteFS or to change the primary.
5. Commit.
6. Confirm that LiteFS has the commit, and is still the primary (`confirmation.py`).
7. Release the locks. With SYNCHRONOUS_MODE, wait until another node has received the transaction, or
   until the next primary has decided its outcome.

`_begin`, `_write` and `_commit` are steps 1 to 2, 3 and 4 to 6 of a transaction; `_write_and_commit` is all of them for
a statement in autocommit mode. `run` does step 7, and releases the locks after any exception, too. On a replica SQLite
itself refuses writes, because the database is opened read-only.
"""

import sqlite3
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from traceback import walk_stack

from litefs_django.db import current_request
from litefs_django.db.backends.sqlite3.database_file import Role
from litefs_django.db.backends.sqlite3.error_handling import LiteFSUnavailable, StaleConnection, WriteRejected
from litefs_django.db.backends.sqlite3.role_tracking import RoleTracker
from litefs_django.db.backends.sqlite3.sql_parser import StatementKind
from litefs_django.db.backends.sqlite3.writing import precedence, standby_wait, stray_locks
from litefs_django.db.backends.sqlite3.writing.confirmation import Confirmation, Requests
from litefs_django.db.backends.sqlite3.writing.failures import CommitFailed, check_first_write, translate_error
from litefs_django.db.backends.sqlite3.writing.large_transactions import SpillGuard
from litefs_django.db.backends.sqlite3.writing.wal_index import WalIndex
from litefs_django.db.backends.sqlite3.writing.write_locks import (
    WriteLocks,
    close_with_thread,
    holds_writer_lock,
    run_with_remaining_timeout,
)
from litefs_django.exceptions import NotPrimaryError
from litefs_django.system.interrupts import run_with_cleanup


class Transaction:
    """The current transaction of a connection. It writes under the writer lock, and commits under the commit lock."""

    def __init__(self, connection: sqlite3.Connection, role: RoleTracker, timeout: float) -> None:
        self.connection = connection
        self.locks = WriteLocks(role.database_file, timeout)
        self.wal_index = WalIndex(role.database_file, role.device)
        self.spill_guard = SpillGuard(connection, role, self.wal_index)
        self.confirmation = Confirmation(role, self.wal_index)
        self._role = role
        # The connection's `total_changes` before the transaction's first write. None if it has not written.
        self._changes_before: int | None = None
        # A SAVEPOINT outside of a transaction begins one, and its RELEASE commits.
        self._began_with_savepoint = False

    @property
    def is_idle(self) -> bool:
        """True if the connection has no lock of ours, waits for no standby, and is not stale.

        This follows from the locks, so it is also right after a signal handler's exception.
        """
        if self.locks.has_commit_lock or self.locks.has_writer_lock or self.confirmation.pending is not None:
            return False
        return not self._role.has_changed and not self._role.is_unusable()

    def run[T](self, kind: StatementKind, statement: Callable[[], T], requests: Requests = ()) -> T:
        """Run anything but a plain read, with the locks and checks that its kind needs.

        If the statement commits, record that in `requests`, which then must not run again.
        """
        if not self._role.is_writable:
            return self._run_on_replica(kind, statement)
        statement = partial(self._run_watched, statement)
        if self.commits_itself(kind) and self.is_nested():
            # A function that SQLite calls inside another write runs this one; they commit together.
            return statement()
        earlier = self.confirmation.pending
        try:
            result: T = run_with_cleanup(self._end_statement, self._run_on_primary, kind, statement, requests)
        except CommitFailed as failure:
            # SQLite may have left the transaction open.
            self.locks.release_writer_lock()
            raise self.confirmation.explain_failure(str(failure)) from failure.__cause__
        # Wait only if this statement has committed. The locks are free by now, so other writers continue meanwhile.
        if self.confirmation.pending is not earlier:
            self.confirmation.wait_for_standby()
            # Only atomic() blocks give way. A group must wake its callers first, and a single statement gains nothing.
            if kind is StatementKind.COMMIT and self.confirmation.pending is None and not holds_writer_lock():
                precedence.give_way(self._role.database_file.path)
        return result

    def lock_late(self, lock_database: Callable[[], None]) -> None:
        """Take the locks of BEGIN IMMEDIATE in a transaction that has not read yet."""
        if self.locks.has_writer_lock:
            return
        # After the loss of the role, the transaction can still read.
        with suppress(StaleConnection):
            statement = partial(self._run_watched, lock_database)
            run_with_cleanup(self._end_statement, self._begin, StatementKind.BEGIN_WRITE, statement)

    def _may_commit(self, kind: StatementKind) -> bool:
        """Return True for COMMIT, and for a RELEASE that may end the transaction."""
        return kind is StatementKind.COMMIT or (kind is StatementKind.RELEASE and self._began_with_savepoint)

    def commits_itself(self, kind: StatementKind) -> bool:
        """Return True for a write in autocommit mode. Even with autocommit off, sqlite3 adds BEGIN only before DML."""
        if self.connection.in_transaction:
            return False
        return kind is StatementKind.WRITE or (kind is StatementKind.DML and self.connection.isolation_level is None)

    def is_nested(self) -> bool:
        """Return True if this thread is inside another `run` of this transaction, which commits.

        A nested write skips its confirmation, so a wrong True could report a lost commit as saved. Two signals in a row
        can interrupt any cleanup, and leave a flag, a counter or a lock behind. The stack needs no cleanup.
        """
        if not self.locks.has_commit_lock:
            return False
        # Frame 0 is this method, and frame 1 is its caller, which may be `run` itself.
        for frame, _ in walk_stack(sys._getframe(2)):
            if frame.f_code is Transaction.run.__code__ and frame.f_locals["self"] is self:
                return True
        return False

    def _run_watched[T](self, statement: Callable[[], T]) -> T:
        """Let the supervisor see if the statement hangs (supervisor/watches/failing_writes.py)."""
        if not self.locks.has_writer_lock:
            return statement()
        self._role.writes_file.begin_statement()
        try:
            return statement()
        finally:
            self._role.writes_file.end_statement()
            stray_locks.note_write(self._role.database_file, self._role.device)

    def _run_on_primary[T](self, kind: StatementKind, statement: Callable[[], T], requests: Requests) -> T:
        if not self.connection.in_transaction:
            # Forget the last transaction here, too: SQLite may have ended it by itself, after an error in a read.
            self.spill_guard.close_buffer()
            self._changes_before = None
            self._began_with_savepoint = kind is StatementKind.SAVEPOINT
        if self._may_commit(kind):
            return self._commit(statement, requests)
        if kind is StatementKind.SAVEPOINT:
            self.spill_guard.begin_savepoint()
        if kind is StatementKind.ROLLBACK:
            self.spill_guard.has_rolled_back = True
        if kind in (StatementKind.BEGIN, StatementKind.SAVEPOINT, StatementKind.RELEASE, StatementKind.ROLLBACK):
            return statement()
        if self.connection.in_transaction:
            return self._write(statement)
        if self.commits_itself(kind):
            return self._write_and_commit(statement, requests)
        return self._begin(kind, statement)

    def _run_on_replica[T](self, kind: StatementKind, statement: Callable[[], T]) -> T:
        """Run the statement on the read-only connection. If SQLite refuses a write, raise an error that says why."""
        was_in_transaction = self.connection.in_transaction
        if kind is StatementKind.BEGIN_WRITE and not was_in_transaction:
            # If this node has become the primary, Django can still open a writable connection now.
            self._role.check()
        try:
            return statement()
        except sqlite3.OperationalError as error:
            if getattr(error, "sqlite_errorcode", 0) != sqlite3.SQLITE_READONLY:
                self._role.raise_if_unavailable(error)
                raise
            if not was_in_transaction:
                # With AUTOCOMMIT=False sqlite3 has begun a transaction for this statement.
                sqlite3.Connection.rollback(self.connection)
            why = ""
            if self._role.refresh() is Role.PRIMARY:
                if not was_in_transaction:
                    raise StaleConnection("This node is the primary now.") from error
                why = "The node became the primary during this transaction: run it again."
            raise self._role.database_file.as_not_primary_error(why) from error

    # The steps.

    def _begin[T](self, kind: StatementKind, statement: Callable[[], T]) -> T:
        """Begin a write transaction: by a BEGIN or, with AUTOCOMMIT=False, for the first DML statement."""
        request = current_request.get()
        try:
            # The atomic() block of a page mostly only reads.
            if kind is StatementKind.DML or request is None or request.is_write:
                standby_wait.wait_while_missing(self._role.database_file, self._role.received_file)
            waited = self._take_writer_lock(may_skip_check=True)
            if kind is StatementKind.DML:
                # Check before BEGIN: a refused write must leave no transaction open.
                check_first_write(self._role)
                self._lock_database(lambda: sqlite3.Cursor(self.connection).execute("BEGIN IMMEDIATE"), waited)
                self._changes_before = self.connection.total_changes
                return self._write(statement)
            return self._lock_database(statement, waited)
        except NotPrimaryError:
            if kind is StatementKind.BEGIN_WRITE:
                # The transaction may only read, which a replica allows.
                raise StaleConnection("This node is no longer the primary.") from None
            raise
        except LiteFSUnavailable as error:
            if self.connection.in_transaction:
                raise
            raise StaleConnection("LiteFS has stopped.") from error

    def _lock_database[T](self, begin: Callable[[], T], waited: float) -> T:
        """Run BEGIN IMMEDIATE. LiteFS can change the database while SQLite waits for the lock."""
        result = self._execute(begin, waited=waited)
        try:
            self._role.raise_if_replaced()
        except LiteFSUnavailable:
            # ROLLBACK would hang if LiteFS has stopped.
            if self._role.refresh() is not Role.GONE:
                sqlite3.Connection.rollback(self.connection)
            raise
        self._role.writes_file.record_transaction()
        return result

    def _write[T](self, statement: Callable[[], T]) -> T:
        """Run a write inside a transaction, which may have begun without the writer lock."""
        waited = 0.0
        if not self.locks.has_writer_lock:
            waited = self._take_writer_lock()
        if self._changes_before is None:
            check_first_write(self._role)
            self._changes_before = self.connection.total_changes
        return self._execute(lambda: self.spill_guard.run(statement), waited=waited)

    def _commit[T](self, statement: Callable[[], T], requests: Requests) -> T:
        """Run COMMIT, or a RELEASE that may commit, and confirm the result."""
        role = self._role
        changes_before = self._changes_before
        if changes_before is None:
            # The transaction has not written, so there is nothing to lose.
            return statement()
        self._execute(self.spill_guard.prepare_commit)
        began = time.monotonic()
        has_waited = self._explain_timeout(lambda: self.locks.take_commit_lock(role.is_unusable))
        # COMMIT on a LiteFS that has stopped has an unknown outcome, so ask LiteFS first if there is any doubt. After a
        # wait, the supervisor may have had the lock. Without a supervisor, nobody reports a stop.
        if has_waited or role.node_file.generation() is None or not role.database_file.has_valid_lease():
            role.require_primary()
        role.raise_if_stale()
        result = self._execute(statement, commits_for=requests)
        # After the RELEASE of an inner savepoint, the transaction is still open.
        if not self.connection.in_transaction:
            # The next writer may begin. It cannot commit before this commit is confirmed.
            self.locks.release_writer_lock()
            self.confirmation.confirm(began, has_changed_rows=self.connection.total_changes != changes_before)
        return result

    def _write_and_commit[T](self, statement: Callable[[], T], requests: Requests) -> T:
        """Run a write in autocommit mode. SQLite commits within the statement, so it needs both locks at once."""
        standby_wait.wait_while_missing(self._role.database_file, self._role.received_file)
        waited = self._take_writer_lock(with_commit_lock=True)
        began = time.monotonic()
        changes_before = self.connection.total_changes
        check_first_write(self._role)
        try:
            result = self._execute(statement, commits_for=requests, waited=waited)
        except WriteRejected:
            # Another program died in its commit while SQLite waited for it. Nothing was written, so try once more.
            waited = self._repair_wal_index(waited)
            result = self._execute(statement, commits_for=requests, waited=waited)
        self.confirmation.confirm(began, has_changed_rows=self.connection.total_changes != changes_before)
        return result

    def _execute[T](self, statement: Callable[[], T], *, commits_for: Requests | None = None, waited: float = 0.0) -> T:
        """Run the statement, and translate the errors that LiteFS has caused.

        Pass the requests as `commits_for` if it may commit. `waited` is the part of the timeout that is used up.
        """
        if commits_for is not None:
            self.confirmation.prepare(commits_for)
            self.locks.end_precedence()
        try:
            return run_with_remaining_timeout(waited, self.connection, statement)
        except OverflowError, UnicodeEncodeError:
            # sqlite3 could not bind a parameter, so the statement has not run.
            self.confirmation.cancel()
            raise
        except sqlite3.Error as error:
            self.confirmation.cancel()
            translated = translate_error(error, self._role, self.wal_index, is_commit=commits_for is not None)
            if translated is error:
                raise
            raise translated from error

    # Locks.

    def _take_writer_lock(self, *, with_commit_lock: bool = False, may_skip_check: bool = False) -> float:
        """Take the writer lock, check that this node is still the primary, and return the seconds waited.

        `may_skip_check` allows to skip the check right after another one. Raise OperationalError ('database is
        locked') after the connection's timeout, or as `require_primary`; the lock is free then.
        """
        current_request.raise_if_stopped()
        try:
            waited = self._explain_timeout(
                lambda: self.locks.take_writer_lock(self._role.is_unusable, with_commit_lock=with_commit_lock)
            )
            if not (may_skip_check and self._role.was_just_primary()):
                self._role.require_primary()
            self._role.raise_if_replaced()
            close_with_thread(self)
            return self._repair_wal_index(waited)
        except BaseException:
            # Release the lock even inside a transaction, so that its next write repeats these checks.
            self.locks.release_writer_lock()
            raise

    def _repair_wal_index(self, waited: float) -> float:
        """Add a dead writer's commit to the WAL index. Return the seconds waited in all, as `take_writer_lock` does."""
        began = time.monotonic()
        timeout = self.locks.timeout
        try:
            self._execute(lambda: self.wal_index.repair(max(0.0, timeout - waited)))
        except OSError as error:
            self._role.require_primary()
            raise self._role.as_unavailable(f"cannot read the WAL ({error})") from error
        waited += time.monotonic() - began
        return self.locks.ignore_if_short(waited)

    def _explain_timeout[T](self, take_lock: Callable[[], T]) -> T:
        """Take a lock. If that fails because LiteFS has stopped, and the lock's holder hangs, raise that error."""
        try:
            return take_lock()
        except sqlite3.OperationalError:
            self._role.require_primary()
            raise

    def _end_statement(self) -> None:
        """Release the locks that SQLite's transaction does not need.

        This is the cleanup of `run`. It can follow an exception at any line, also one of its own, so it looks only at
        the current state.
        """
        if self.locks.has_writer_lock:
            self._role.writes_file.end_statement()
        if self.connection.in_transaction:
            self.confirmation.cancel()
        try:
            self.confirmation.record_in_requests()
        finally:
            self.locks.release_commit_lock()
            if not self.connection.in_transaction:
                self.spill_guard.end_transaction()
                self.locks.release_writer_lock()
