"""A connection whose transaction may contain those of other threads, before a savepoint (DESIGN.md, "Groups").

Whichever way the current member's transaction ends, the members before it are committed, or get an error.
"""

from __future__ import annotations

import copy
import re
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from functools import partial
from typing import Any, TypeVar
from weakref import ref

from django.db.backends.sqlite3.base import SQLiteCursorWrapper
from django.db.utils import OperationalError

from litefs_django import current_request, metrics
from litefs_django.db.backends.sqlite3 import group_tables
from litefs_django.db.backends.sqlite3.error_handling import DiskFull, GroupLost, LiteFSUnavailable, StaleConnection
from litefs_django.db.backends.sqlite3.group_queue import Group, Member, Result, Statement, group_queue
from litefs_django.db.backends.sqlite3.sql_parser import StatementKind
from litefs_django.db.backends.sqlite3.write_locks import close_with_thread
from litefs_django.db.backends.sqlite3.write_path import LockingConnection
from litefs_django.exceptions import CommitOutcomeUnknown, NotPrimaryError

T = TypeVar("T")

# Errors after which nothing of a transaction is saved.
NOT_SAVED = (NotPrimaryError, LiteFSUnavailable, StaleConnection, DiskFull)

# sqlite3 also raises Python's own errors, for a number that is too large or for invalid text.
_STATEMENT_ERRORS = (sqlite3.Error, MemoryError, OverflowError, ValueError, Warning)

# Seconds that members wait for the one after them, which may be waiting for them.
MAX_WAIT = 30.0

# With these, a statement of one member could undo those of the others, or read their counters.
_AFFECTS_OTHERS = re.compile(r"""(?<!["`\[])\bROLLBACK\b|\b(?:last_insert_rowid|changes)\s*\(""", re.IGNORECASE)


class GroupConnection(LockingConnection):
    """`group` has the members before the current one. `has_callbacks` is True if the site has added functions."""

    group: Group | None = None
    turn: object = None  # of `queue`
    has_callbacks = False
    has_joined = False  # True until the current member has sent its BEGIN
    member_has_written = False
    probe: group_tables.ForeignKeyProbe | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.queue = group_queue(kwargs["database_file"].alias, kwargs["device"], kwargs["generation"])
        # The values of last_insert_rowid() and changes() that the current thread had on its earlier connection.
        self.carried: dict[str, int] = {}
        self._committing: Group | None = None
        self._has_savepoint = False  # for the current member
        self._must_release = False  # the savepoint of an earlier member, or of the current one
        self._schema: tuple[int, bool] | None = None  # its version, and True if it allows groups
        self._aborted: object = None  # `last_transaction` at the last call of `_abort_current`
        super().__init__(*args, **kwargs)

    def prepare_for_groups(self) -> bool:
        """Create the temporary tables. Return False if that fails."""
        if self.probe is None:
            try:
                with self._bookkeeping():
                    counters = group_tables.read_counters(self, self.carried)
                    self.probe = group_tables.ForeignKeyProbe(self)
            except sqlite3.Error:
                self.is_customized = True
                return False
            self.carried = counters
        return True

    def can_be_continued(self) -> bool:
        """Return True if the COMMIT cannot fail because of the current member, and no later one can undo its work."""
        with self._bookkeeping():
            if not self._has_written or self._began_with_savepoint:  # its COMMIT is free, or a RELEASE could be one
                return False
            if self.probe is None or self.is_queued or self.canceled_transaction is self.last_transaction:
                return False
            self.carried = group_tables.read_counters(self, self.carried)
            return (self.group is not None or self._schema_allows_groups()) and not self.probe.may_violate(self)

    @contextmanager
    def _bookkeeping(self) -> Iterator[None]:
        """Changes of the temporary tables must not count as proof that the disk works."""
        with self.statement_lock:
            before = self.total_changes
            yield
            self._committed_changes += self.total_changes - before

    def _schema_allows_groups(self) -> bool:
        execute = sqlite3.Cursor(self).execute
        (version,) = execute("PRAGMA main.schema_version").fetchone()
        if self._schema is None or self._schema[0] != version:
            definitions = execute("SELECT sql FROM main.sqlite_master WHERE sql IS NOT NULL").fetchall()
            self._schema = version, not any(_AFFECTS_OTHERS.search(sql) for (sql,) in definitions)
        return self._schema[1]

    def add_member(self, member: Member) -> None:
        """Record that this thread continues the transaction after `member`. Call `begin_member` next."""
        self._has_savepoint = False
        self.group = member.group = self.group or self._new_group()
        self.group.members.append(member)
        self.thread = self.locks.taken_by = threading.get_ident()
        self.member_has_written = False

    def _new_group(self) -> Group:
        self._must_release = False
        return Group(partial(_abort_current, ref(self), self.database_file.alias))

    def begin_member(self) -> None:
        close_with_thread(self)
        with self.statement_lock:
            try:
                self._begin_savepoint()
            except BaseException:  # a rollback to the savepoint before would undo another member
                self.abandon_group()
                raise
        self.has_joined = self._has_savepoint = True

    def _begin_savepoint(self) -> None:
        self._release_savepoint()
        self.spill_guard.begin_savepoint()
        sqlite3.Cursor(self).execute("SAVEPOINT litefs_member")
        self._must_release = True

    def _release_savepoint(self) -> None:
        if self._must_release:
            sqlite3.Cursor(self).execute("RELEASE litefs_member")
            self._must_release = False

    def run_statements(self, max_age: float) -> None:
        """Run the statements at the front of the queue. Call this after `can_be_continued` has returned True.

        The current member loses its savepoint: from now on, its rollback would be that of the whole group. Raise
        GroupLost if the transaction has ended.
        """
        with self.one_at_a_time, self.statement_lock:
            self.raise_if_canceled()
            try:
                group, self._has_savepoint = self.group or self._new_group(), False
                self.group = group
                while (statement := self.queue.first_statement) and time.monotonic() < group.began + max_age:
                    if not self._run_statement(statement, group):
                        break
            except BaseException as error:
                self.abandon_group()
                if isinstance(error, sqlite3.Error):
                    raise GroupLost from error
                raise

    def _run_statement(self, statement: Statement, group: Group) -> bool:
        """Return True if the statement has joined the group. Otherwise undo it: its own thread runs it."""
        self._begin_savepoint()
        try:
            statement.began, statement.is_running = time.monotonic(), True
            is_valid = self._try(statement)
            statement.duration = time.monotonic() - statement.began
            is_admitted = is_valid and self.queue.admit(statement, group)
        finally:
            statement.is_running = False
        self.queue.note_duration(statement.place, statement.duration)
        if not is_admitted:
            self.spill_guard.roll_back_part()
            sqlite3.Cursor(self).execute("ROLLBACK TO litefs_member")  # fails if the transaction has ended
        self._release_savepoint()
        return is_admitted

    def _try(self, statement: Statement) -> bool:
        """Return True if the statement has run, and cannot make the COMMIT fail."""
        assert self.probe is not None
        run = partial(Result.of, SQLiteCursorWrapper(self), statement.sql, statement.parameters)
        with suppress(*_STATEMENT_ERRORS):
            statement.result = self._run_watched(partial(self.spill_guard.run, run))
            with self._bookkeeping():
                return not self.probe.may_violate(self)
        return False

    def roll_back_member(self) -> None:
        """Undo the current member's work, and commit that of the others. Raise GroupLost if that fails."""
        execute = sqlite3.Cursor(self).execute
        self.member_has_written = self.has_joined = False
        try:
            with self.one_at_a_time, self.statement_lock:
                self.raise_if_canceled()
                self.run(StatementKind.ROLLBACK, lambda: execute("ROLLBACK TO litefs_member"))
                self.run(StatementKind.COMMIT, lambda: execute("COMMIT"))
        except (sqlite3.Error, OperationalError) as error:
            raise GroupLost from error
        finally:
            self.abandon_group()

    def abandon_group(self) -> None:
        """Roll back the work of all members."""
        try:
            if self.in_transaction and not self.litefs_has_stopped():  # otherwise it would hang
                with suppress(sqlite3.Error), self.statement_lock:
                    sqlite3.Cursor(self).execute("ROLLBACK")
        finally:
            self._lose_group()
            self._release_locks()

    def _lose_group(self) -> None:
        group, self.group = self.group, None
        if group is not None:
            group.end(GroupLost())

    def release_writer_lock(self) -> None:
        self.member_has_written = False
        super().release_writer_lock()
        self.leave_queue()

    def leave_queue(self) -> None:
        self._lose_group()
        if self.turn is not None:
            self.queue.end_turn(self.turn)
            self.turn = None

    def _run_on_primary(self, kind: StatementKind, statement: Callable[[], T]) -> T:
        if self.group is not None and not self.in_transaction:  # an error in a read has ended it
            self._release_locks()
        return super()._run_on_primary(kind, statement)

    def _write(self, statement: Callable[[], T]) -> T:
        self.member_has_written = True
        if self.is_queued:  # it has not counted as a writer yet
            self.queue.note_writer()
        return super()._write(statement)

    def _commit(self, statement: Callable[[], T]) -> T:
        if (group := self.group) is None:
            return super()._commit(statement)
        last = Member(None, current_request.get(), has_written=self.member_has_written)
        self.group, self._committing = None, group
        group.members.append(last)
        try:
            # Without the request of the last member, which may not have written.
            result = Context().run(super()._commit, statement)
        except BaseException as error:
            if self.in_transaction and isinstance(error, sqlite3.IntegrityError):
                group.members.pop()
                self.group = group  # only the last member can have violated a key; its ROLLBACK commits the others
                raise
            group.end(self._error_for_all(error))
            self.abandon_group()
            if not isinstance(error, sqlite3.Error | OperationalError):
                raise
            raise error_for(last, group) from error
        finally:
            self._committing = None
        group.end(None)
        self.queue.note_group()
        self.finish(last)
        return result

    def _error_for_all(self, error: BaseException) -> Exception:
        if isinstance(error, NOT_SAVED):
            return error
        if self.in_transaction:
            return GroupLost()
        why = f"another thread committed it, and got {error!r}"
        return error if isinstance(error, CommitOutcomeUnknown) else Context().run(self._as_unknown_outcome, why)

    def _confirm_commit(self) -> None:
        super()._confirm_commit()
        # With the commit lock, so that a change of the primary finds these requests unfinished.
        members = self._committing.members if self._committing else []
        for member in members:
            if member.has_written and member.request is not None and member.request.is_open:
                member.request.record_commit(self.database_file.alias)
        metrics.observe(metrics.group_size, len(members) or 1, self.database_file.alias)

    def _wait_until_received(self) -> None:
        txid = self._unreceived
        try:
            super()._wait_until_received()
        except BaseException as error:
            if self._committing is not None and not isinstance(error, CommitOutcomeUnknown):
                # An interrupt or a task's timeout is meant for the last member only.
                self._unreceived = txid
                super()._wait_until_received()
                self._committing.end(None)
            raise

    def finish(self, member: Member) -> None:
        """Call this after the commit of the member's group."""
        if member.request is not None and member.has_written:
            member.request.reads.pop(self.database_file.alias, None)  # the standby has all that was read

    def as_canceled(self) -> Any:
        if self._aborted is not self.last_transaction:
            return super().as_canceled()
        return OperationalError(
            f"Nothing was written: this transaction was still open after {MAX_WAIT:g} s, while others waited for a "
            "common commit. Run it again, and do not wait for other threads inside atomic()."
        )


def error_for(member: Member, group: Group) -> Exception:
    """Return the member's own copy of the group's error."""
    assert group.error is not None
    if isinstance(group.error, CommitOutcomeUnknown):
        if not member.has_written:
            return GroupLost()
        error = copy.copy(group.error)
        current_request.record_unknown_commit(error)
        return error
    return GroupLost() if isinstance(group.error, StaleConnection) else copy.copy(group.error)


def _abort_current(reference: ref[GroupConnection], alias: str, group: Group) -> None:
    """Commit the earlier members from their own thread. The current member's next statement fails."""
    if (connection := reference()) is not None:
        with connection.one_at_a_time, connection.statement_lock:  # also waits for a commit
            if connection.group is group:
                if connection._has_savepoint:
                    with suppress(GroupLost):
                        Context().run(connection.roll_back_member)
                    connection.canceled_transaction = connection._aborted = connection.last_transaction
                    with suppress(sqlite3.Error):
                        sqlite3.Cursor(connection).execute("BEGIN")  # for its COMMIT or ROLLBACK; takes no lock
                return
    message = f"The commit to database {alias!r} may or may not have succeeded: its thread was interrupted."
    group.end(CommitOutcomeUnknown(message, alias))
