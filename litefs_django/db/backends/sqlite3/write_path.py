"""The path of a write: locks, checks and commit.

1. Take the writer lock: the queue of writers on this machine.
2. Check that this node is still the primary, and that the last writer has not died in its commit (`wal_index.py`).
3. Run the statements.
4. Take the commit lock. The supervisor takes it to stop LiteFS or to change the primary.
5. Commit.
6. Confirm that LiteFS still runs and is still the primary; raise CommitOutcomeUnknown if not.
7. Release the locks. With SYNCHRONOUS_MODE, wait until another node has received the transaction.

`_begin`, `_write` and `_commit` are steps 1 to 2, 3 and 4 to 7 of a transaction; `_write_and_commit` is all of them for
a statement in autocommit mode. On a replica SQLite itself refuses writes, because the database is opened read-only.
"""

from __future__ import annotations

import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from litefs_django import current_request, metrics
from litefs_django._litefs.errors import MountError
from litefs_django._litefs.synchronous.received_file import ReceivedFile, State
from litefs_django._litefs.system.node_file import boottime_ns
from litefs_django.db.backends.sqlite3 import standby_wait
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile, Role
from litefs_django.db.backends.sqlite3.error_handling import (
    LiteFSUnavailable,
    OtherProgramWrites,
    StaleConnection,
    StandbyMissing,
    WriteRejected,
    is_storage_error,
)
from litefs_django.db.backends.sqlite3.large_transactions import SpillGuard
from litefs_django.db.backends.sqlite3.long_reads import CancelableConnection, caller
from litefs_django.db.backends.sqlite3.sql_parser import StatementKind
from litefs_django.db.backends.sqlite3.wal_index import WalIndex
from litefs_django.db.backends.sqlite3.write_locks import WriteLocks, close_with_thread, run_with_remaining_timeout
from litefs_django.exceptions import CommitOutcomeUnknown, NotPrimaryError

T = TypeVar("T")

# SQLite's errors when LiteFS refuses a write, fails or has stopped.
_FROM_LITEFS = {
    sqlite3.SQLITE_BUSY,
    sqlite3.SQLITE_READONLY,
    sqlite3.SQLITE_IOERR,
    sqlite3.SQLITE_FULL,
    sqlite3.SQLITE_CANTOPEN,
    sqlite3.SQLITE_PROTOCOL,
}

_LOCKING_BEGINS = (StatementKind.BEGIN_WRITE, StatementKind.BEGIN_QUEUED)

# Nanoseconds after a check of the role in which BEGIN does not repeat it. The check is a twentieth of a short
# transaction, and all other writers wait for it. COMMIT finds a lost role anyway.
_CONFIRMED_NS = 100_000_000
# The time of this process's last check that found the primary role, by database.
_confirmed_at: dict[Path, int] = {}


class LockingConnection(CancelableConnection):
    """A connection that runs writes under the writer lock and commits under the commit lock."""

    is_queued = False  # True if the transaction began with BEGIN_QUEUED

    def __init__(self, *args: Any, database_file: DatabaseFile, **kwargs: Any) -> None:
        self.locks = WriteLocks(database_file, kwargs["timeout"])
        # Threads that share a connection share its locks, too.
        self.one_at_a_time = threading.RLock()
        self.wal_index = WalIndex(database_file, kwargs["device"])
        self.spill_guard = SpillGuard(self, self.wal_index)
        self.writes_file = database_file.writes_file(kwargs["generation"])
        self._committed_changes = 0  # `total_changes` at the last commit
        self._has_written = False
        self._began_with_savepoint = False
        self._grant = 0  # in which the current commit began, with SYNCHRONOUS_MODE
        self._unreceived = 0  # the TXID that another node has to receive
        self._waits_later = False
        super().__init__(*args, database_file=database_file, **kwargs)

    def run(self, kind: StatementKind, statement: Callable[[], T]) -> T:
        """Run anything but a plain read, with the locks and checks that its kind needs."""
        with self.one_at_a_time:
            if kind is not StatementKind.WRITE and not self.in_transaction:
                if not self.is_writable:
                    self.read_lock.pause()
                self.last_transaction = time.monotonic(), caller()
            try:
                if not self.is_writable:
                    return self._run_on_replica(kind, statement)
                return self._run_on_primary(kind, partial(self._run_watched, statement))
            finally:
                self.was_in_transaction = self.in_transaction

    def _run_watched(self, statement: Callable[[], T]) -> T:
        """Let the supervisor see if the statement hangs (_litefs/supervisor/watches/failing_writes.py)."""
        if not self.locks.has_writer_lock:
            return statement()
        self.writes_file.begin_statement()
        try:
            return statement()
        finally:
            self.writes_file.end_statement()

    def record_read(self) -> None:
        """Let the response to the current request wait until the standby has what the request reads."""
        request, file = current_request.get(), self.database_file
        if request is None or not request.may_write or file.alias in request.reads:
            return
        # A request that was meant to write reads from a replica only if this node has just lost the primary role.
        if self.is_writable or request.read_only_request is None:
            request.reads[file.alias] = standby_wait.UnconfirmedReads(file, self._received_file)

    def _run_on_primary(self, kind: StatementKind, statement: Callable[[], T]) -> T:
        if not self.in_transaction:
            self._began_with_savepoint = kind is StatementKind.SAVEPOINT
        if kind is StatementKind.COMMIT or (kind is StatementKind.RELEASE and self._began_with_savepoint):
            return self._commit(statement)
        if kind is StatementKind.SAVEPOINT:
            self.spill_guard.begin_savepoint()
        if kind in (StatementKind.BEGIN, StatementKind.SAVEPOINT, StatementKind.RELEASE):
            return statement()
        if kind is StatementKind.ROLLBACK:
            self.spill_guard.roll_back_part()
            try:
                return statement()
            finally:
                self._release_locks()
        if self.in_transaction:
            return self._write(statement)
        if kind in _LOCKING_BEGINS or (kind is StatementKind.DML and self.isolation_level is not None):
            return self._begin(kind, statement)
        return self._write_and_commit(statement)

    def _run_on_replica(self, kind: StatementKind, statement: Callable[[], T]) -> T:
        was_in_transaction = self.in_transaction
        if kind in _LOCKING_BEGINS and not was_in_transaction:
            self.check_role()
        try:
            return statement()
        except sqlite3.OperationalError as error:
            if getattr(error, "sqlite_errorcode", 0) != sqlite3.SQLITE_READONLY:
                self.raise_if_unavailable(error)
                raise
            if not was_in_transaction:
                # With AUTOCOMMIT=False sqlite3 has begun a transaction for this statement.
                super().rollback()
            why = ""
            if self.refresh_role() is Role.PRIMARY:
                if not was_in_transaction:
                    raise StaleConnection("This node is the primary now.") from error
                why = "The node became the primary during this transaction: run it again."
            raise self.database_file.as_not_primary_error(why) from error

    # The steps.

    def _begin(self, kind: StatementKind, statement: Callable[[], T]) -> T:
        """Begin a write transaction: by a BEGIN or, with AUTOCOMMIT=False, for the first DML statement."""
        try:
            waited = self._take_writer_lock(may_skip_check=True)
            if kind is StatementKind.DML:
                self._check_first_write()
                begin = sqlite3.Cursor(self).execute
                self._execute(lambda: begin("BEGIN IMMEDIATE"), waited=waited)
                self.writes_file.record_transaction()
                self._has_written = True
                return self._write(statement)
            result = self._execute(statement, waited=waited)
            self.is_queued = kind is StatementKind.BEGIN_QUEUED
            if self.is_queued:
                self.writes_file.record_queued()
            else:
                self.writes_file.record_transaction()
            return result
        except NotPrimaryError:
            if kind in _LOCKING_BEGINS:
                # The transaction may only read, which a replica allows.
                raise StaleConnection("This node is no longer the primary.") from None
            raise
        except LiteFSUnavailable as error:
            if self.in_transaction:
                raise
            raise StaleConnection("LiteFS has stopped.") from error
        finally:
            self._release_locks()

    def _write(self, statement: Callable[[], T]) -> T:
        """Run a write inside a transaction, which may have begun without the writer lock."""
        waited = 0.0 if self.locks.has_writer_lock else self._take_writer_lock()
        if not self._has_written:
            if self.is_queued:  # another program may have died in its commit since BEGIN
                waited = self._repair_wal_index(waited)
            self._check_first_write()
            self._has_written = True
        try:
            return self._execute(lambda: self.spill_guard.run(statement), waited=waited)
        except sqlite3.OperationalError as error:
            if self.is_queued and getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY:
                raise OtherProgramWrites(str(error)) from error
            raise
        finally:
            self._release_locks()

    def _commit(self, statement: Callable[[], T]) -> T:
        try:
            if not self._has_written:
                return statement()
            self._execute(self.spill_guard.prepare_commit)
            began = time.monotonic()
            has_waited = self._explain_timeout(lambda: self.locks.take_commit_lock(self.litefs_has_stopped))
            if has_waited or self.node_file.generation() is None or not self.database_file.has_valid_lease():
                # The supervisor may have had the lock. COMMIT on a LiteFS that it has stopped has an unknown outcome.
                self.require_primary()
            self.raise_if_stale()
            result = self._execute(statement, is_commit=True)
            if not self.in_transaction:
                # The next writer may begin. It cannot commit before this commit is confirmed.
                self.release_writer_lock()
                self._confirm_commit()
        finally:
            self._release_locks()
        if not self.in_transaction:
            self._wait_until_received()
            metrics.observe_duration(metrics.commit_duration, began, self.database_file.alias)
        return result

    def _write_and_commit(self, statement: Callable[[], T]) -> T:
        if self.locks.has_commit_lock:
            # A function that SQLite calls inside another write runs this one; they commit together.
            return statement()
        try:
            waited = self._take_writer_lock(with_commit_lock=True)
            began = time.monotonic()
            self._check_first_write()
            try:
                result = self._execute(statement, is_commit=True, waited=waited)
            except WriteRejected:
                result = self._execute(statement, is_commit=True, waited=self._repair_wal_index(waited))
            self._confirm_commit()
        finally:
            self._release_locks()
        self._wait_until_received()
        metrics.observe_duration(metrics.commit_duration, began, self.database_file.alias)
        return result

    def _confirm_commit(self) -> None:
        """Raise CommitOutcomeUnknown unless LiteFS still runs and is still the primary.

        LiteFS commits when SQLite unlocks the database, and SQLite ignores an error there. Of 2,997 commits that SQLite
        acknowledged while LiteFS was killed 4 were lost; of those that this check confirmed, none.
        """
        self.node_file.wait_until_confirmed()
        generation, role = self.generation, self.refresh_role()
        if role is Role.GONE:
            self.writes_file.record_failure(generation)
        if role is not Role.PRIMARY:
            what = "this node lost the primary role" if role is Role.REPLICA else "LiteFS stopped"
            raise self._as_unknown_outcome(f"SQLite acknowledged it, but {what} at that moment")
        _confirmed_at[self.database_file.path] = boottime_ns()
        changes, self._committed_changes = self._committed_changes, self.total_changes
        self.writes_file.record_transaction(has_changed_rows=changes != self._committed_changes)
        if self._grant:
            try:
                self._unreceived = self.database_file.last_txid()
            except MountError as error:
                raise self._as_unknown_outcome(f"SQLite acknowledged it, but then: {error}") from error
        if self.is_prepared:  # the request has not caused the others
            current_request.record_commit(self.database_file.alias)

    def _wait_until_received(self) -> None:
        """Return once each node that could be the next primary has received the last commit (_litefs/synchronous/).

        Raise CommitOutcomeUnknown if this node loses its role before that.
        """
        if self._waits_later:
            return
        txid, self._unreceived = self._unreceived, 0
        if not txid:
            return
        file = self.database_file
        try:
            standby_wait.wait_for_commit(file, self._received_file, self._grant, txid)
        except (standby_wait.NotOnStandby, LiteFSUnavailable) as error:
            why = (
                str(error) if isinstance(error, standby_wait.NotOnStandby) else "the state of the standby is unreadable"
            )
            raise self._as_unknown_outcome(why) from None
        if request := current_request.get():
            request.reads.pop(file.alias, None)  # the standby has all that was read before this commit

    @contextmanager
    def waiting_once(self) -> Iterator[None]:
        """Let all commits in the `with` block wait together, at its end."""
        self._waits_later = True
        try:
            yield
        finally:
            self._waits_later = False
            self._wait_until_received()

    @property
    def _received_file(self) -> ReceivedFile:
        return self.database_file.received_file(self.generation)

    # Locks and checks.

    def _take_writer_lock(self, *, with_commit_lock: bool = False, may_skip_check: bool = False) -> float:
        """Take the writer lock, check that this node is still the primary, and return the seconds waited.

        `may_skip_check` allows to skip the check right after another one. Raise OperationalError ('database is
        locked') after the connection's timeout, or as `require_primary`; the lock is free then.
        """
        current_request.raise_if_forwarding()
        waited = self._explain_timeout(
            lambda: self.locks.take_writer_lock(self.litefs_has_stopped, with_commit_lock=with_commit_lock)
        )
        try:
            if not (may_skip_check and self._was_just_primary()):
                self.require_primary()
                _confirmed_at[self.database_file.path] = boottime_ns()
            close_with_thread(self)
            waited = self._repair_wal_index(waited)
        except BaseException:
            self.locks.release_writer_lock()
            raise
        return waited

    def _repair_wal_index(self, waited: float) -> float:
        """Return the seconds waited in all, as `_take_writer_lock` does."""
        began, timeout = time.monotonic(), self.locks.timeout
        try:
            self._execute(lambda: self.wal_index.repair(max(0.0, timeout - waited)))
        except OSError as error:
            self.require_primary()
            raise self.as_unavailable(f"cannot read the WAL ({error})") from error
        waited += time.monotonic() - began
        return waited if waited > timeout / 10 else 0.0

    def _was_just_primary(self) -> bool:
        return (
            boottime_ns() < _confirmed_at.get(self.database_file.path, 0) + _CONFIRMED_NS
            and self.generation is not None
            and self.generation == self.node_file.generation()
            and self.database_file.has_valid_lease()
        )

    def _explain_timeout(self, take_lock: Callable[[], T]) -> T:
        """Take a lock. If that fails because LiteFS has stopped, and the lock's holder hangs, raise that error."""
        try:
            return take_lock()
        except sqlite3.OperationalError:
            self.require_primary()
            raise

    def require_primary(self) -> None:
        """Raise NotPrimaryError if this node is a replica now, or as `raise_if_stale` if LiteFS has stopped."""
        role = self.refresh_role()
        if role is Role.REPLICA:
            raise self.database_file.as_not_primary_error()
        if role is Role.GONE:
            self.raise_if_stale()

    def _check_first_write(self) -> None:
        """Raise DiskFull if LiteFS may have no room: it can stop in such a commit after SQLite has acknowledged it.

        Raise StandbyMissing if the commit could not be acknowledged.
        """
        if self.database_file.is_disk_full():
            raise self.database_file.as_disk_full_error()
        if self._received_file.state() is State.REFUSING:
            raise StandbyMissing(
                "Nothing was written: no other node is connected to receive the write, and "
                "LITEFS[\"SYNCHRONOUS_MODE\"] is 'strict'."
            )

    def release_writer_lock(self) -> None:
        self._has_written = self.is_queued = False
        self.locks.release_writer_lock()

    def _release_locks(self) -> None:
        self.locks.release_commit_lock()
        if not self.in_transaction:
            self.spill_guard.end_transaction()
            self.release_writer_lock()

    # SQLite's errors.

    def _execute(self, statement: Callable[[], T], *, is_commit: bool = False, waited: float = 0.0) -> T:
        if is_commit:
            grant = self._received_file.grant()
            if self._unreceived and grant != self._grant:  # in `waiting_once`
                raise self._as_unknown_outcome(standby_wait.ROLE_LOST)
            self._grant = grant
        try:
            return run_with_remaining_timeout(waited, self, statement)
        except sqlite3.Error as error:
            translated = self._translate_error(error, is_commit=is_commit)
            if translated is error:
                raise
            raise translated from error

    def _translate_error(self, error: sqlite3.Error, *, is_commit: bool) -> Exception:
        """Return the error to raise for one of SQLite's, which depends on the state of LiteFS."""
        if self.is_interrupted(error):
            return self.as_canceled()
        code = getattr(error, "sqlite_errorcode", 0)
        if code & 0xFF not in _FROM_LITEFS and not is_storage_error(error):
            return error
        generation, role = self.generation, self.refresh_role()
        if role is Role.REPLICA:
            return self.database_file.as_not_primary_error("The node has just lost the primary role.")
        if role is Role.GONE:
            if is_commit:
                self.writes_file.record_failure(generation)
                return self._as_unknown_outcome(f"SQLite reported {str(error)!r}, and LiteFS has stopped")
            return self.as_unavailable(f"has stopped (SQLite: {error})")
        if self.database_file.is_disk_full():
            # After a failed write LiteFS has not committed. After another I/O error it may have.
            if is_commit and code & 0xFF == sqlite3.SQLITE_IOERR and code != sqlite3.SQLITE_IOERR_WRITE:
                return self._as_unknown_outcome(f"SQLite reported {str(error)!r}, and the disk is full")
            return self.database_file.as_disk_full_error()
        with suppress(OSError):
            if code == sqlite3.SQLITE_IOERR_WRITE and self.wal_index.lacks_commit():
                return WriteRejected("Another program died in its commit. Nothing was written: try again.")
        if is_storage_error(error):
            self.writes_file.record_failure(generation)
        return error

    def _as_unknown_outcome(self, why: str) -> CommitOutcomeUnknown:
        alias = self.database_file.alias
        error = CommitOutcomeUnknown(
            f"The commit to database {alias!r} may or may not have succeeded: {why}. Check before you retry.", alias
        )
        current_request.record_unknown_commit(error)
        metrics.increment(metrics.unknown_commits, alias)
        return error
