"""Lets threads that write at the same time share one commit (DESIGN.md, "Groups").

A thread whose transaction has ended gives its connection, uncommitted, to a waiting thread, and gets that thread's idle
connection in return. A waiting single statement usually runs in the current thread instead. The last thread commits for
all. `database` is a DatabaseWrapper.

A local variable that keeps a connection prevents its exchange, so these functions use `database.connection`.
"""

from __future__ import annotations

import sqlite3
import sys
import time
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import cache, partial
from types import SimpleNamespace
from typing import Any

from django.db.utils import OperationalError

from litefs_django import current_request, metrics
from litefs_django.db.backends.sqlite3 import group_tables
from litefs_django.db.backends.sqlite3.cursor import DjangoCursor
from litefs_django.db.backends.sqlite3.error_handling import GroupLost
from litefs_django.db.backends.sqlite3.group_connection import MAX_WAIT, NOT_SAVED, error_for
from litefs_django.db.backends.sqlite3.group_queue import Member, Result, Statement
from litefs_django.db.backends.sqlite3.long_reads import caller

# Seconds after which a group takes no further member, so that other processes get their turn.
_MAX_AGE = 0.05
# Seconds after which a thread no longer waits for a group, but for the writer lock.
_PATIENCE = 0.5
# Parameters of these types are the same in each thread: they need no adapter.
_PLAIN_TYPES = {type(None), bool, int, float, str, bytes}
_DJANGO = "django.db.backends.sqlite3.base"


def begin_block(database: Any, begin: Callable[[], object]) -> bool:
    """Begin atomic() in a group, where `begin` runs BEGIN IMMEDIATE. If none can form, only return False."""
    queue = database.connection.queue
    is_busy = queue.is_busy if current_request.is_expected_to_read() else queue.note_writer()
    if not is_busy or database.connection.in_transaction or not _can_exchange(database):
        return False
    # With ATOMIC_REQUESTS or a decorator, all views have the same caller.
    request = current_request.get()
    place = caller(), request and request.route
    try:
        _begin(database, place, begin, _wait_for_group(database, place))
    except BaseException:
        _roll_back(database)
        database.close_if_interrupted()
        raise
    return True


def end_block(database: Any) -> bool:
    """Let another thread commit the transaction. Return False if this thread has to, otherwise after the commit."""
    note_duration(database)
    if not database.connection.queue.has_waiters or not _can_give(database):
        return False
    if database.connection.queue.first_statement is not None:
        database.connection.run_statements(_MAX_AGE)
        if not database.connection.queue.has_waiters or _is_old(database):
            return False
    member = Member(database, current_request.get(), has_written=database.connection.member_has_written)
    queue = database.connection.queue
    try:
        if not queue.offer(member):
            return False
        _await_outcome(member)
    except BaseException:
        queue.withdraw(member)
        if member.group is not None:  # the caller may check what is saved, so that must be decided
            _await_outcome(member)
        raise
    if member.group is None:
        if not database.connection.in_transaction:  # the next thread was interrupted in the exchange
            raise GroupLost
        return False
    _finish(database, member)
    return True


def _finish(database: Any, member: Member) -> None:
    """Finish a member whose group has ended, or raise the group's error."""
    assert member.group is not None
    if member.group.error is not None:
        raise error_for(member, member.group) from member.group.error
    database.connection.finish(member)


def _await_outcome(member: Member) -> None:
    """Return when the member's group has ended, or its offer was declined."""
    while not (member.group and member.group.has_ended) and not member.wake.acquire(timeout=MAX_WAIT):
        if member.group is not None:
            member.group.abort_current(member.group)


def note_duration(database: Any) -> None:
    if database.measured is not None:
        (place, began), database.measured = database.measured, None
        database.connection.queue.note_duration(place, time.monotonic() - began)


def run_statement(wrapper: Any, sql: str, parameters: Any) -> bool:
    """Run a write outside of a transaction as a member of a group. `wrapper` is Django's CursorWrapper.

    Return False if nothing was saved. The caller then runs the statement alone, so each error is its own.
    """
    database = wrapper.db
    if not database.connection.queue.note_writer() or not _is_simple(wrapper, sql, parameters):
        return False
    size, result = wrapper.cursor.arraysize, None
    wrapper.cursor = None
    is_possible = False
    try:
        if is_possible := _can_exchange(database):
            result = _run_in_group(database, sql, parameters)
    finally:
        wrapper.cursor = database.create_cursor() if result is None else FinishedCursor(database.connection, result)
        has_closed = is_possible and database.close_if_interrupted()
    if has_closed:
        database.ensure_connection()
        wrapper.cursor = database.create_cursor()
    wrapper.cursor.arraysize = size
    return result is not None


def _is_simple(wrapper: Any, sql: str, parameters: Any) -> bool:
    cursor = wrapper.cursor
    if (
        cursor.connection is not wrapper.db.connection
        or cursor.row_factory is not None
        or wrapper.db.allow_thread_sharing
    ):
        return False
    is_repeatable = parameters is None or isinstance(parameters, tuple | list | dict)
    return is_repeatable and "ROLLBACK" not in sql[:40].upper()


def _is_portable(sql: str, parameters: Any) -> bool:
    """Return True if the statement does the same in each thread."""
    if isinstance(parameters, dict) or group_tables.reads_counters(sql):
        return False
    if any(getattr(each, "__module__", _DJANGO) != _DJANGO for each in sqlite3.converters.values()):
        return False  # the site's own code would convert the returned rows
    return _PLAIN_TYPES.issuperset(map(type, parameters or ()))


def _run_in_group(database: Any, sql: str, parameters: Any) -> Result | None:
    statement = Statement(database, current_request.get(), sql, parameters)
    try:
        waited = _wait_for_group(database, statement.place, statement if _is_portable(sql, parameters) else None)
        if statement.group is not None:
            return _take_result(database, statement)
        _begin(database, statement.place, lambda: database.connection.execute("BEGIN IMMEDIATE").close(), waited)
        try:
            result = _execute(database, sql, parameters)
        except (sqlite3.Error, OperationalError):
            return None
        if not end_block(database):
            database.connection.commit()
    except (*NOT_SAVED, sqlite3.IntegrityError):
        return None
    else:
        return result
    finally:
        if statement.group is not None:  # after an interrupt, the caller may check what is saved
            _await_outcome(statement)
        note_duration(database)
        _roll_back(database)


def _take_result(database: Any, statement: Statement) -> Result:
    """Return the result of a statement that another thread has run, after the commit."""
    _await_outcome(statement)
    result, carried = statement.result, database.connection.carried
    statement.parameters = statement.result = None  # the group and its members are a cycle, which Python frees late
    _finish(database, statement)
    assert result is not None
    carried["changes"] = result.rowcount
    if result.rowcount and statement.sql.startswith("INSERT"):
        carried["rowid"] = result.lastrowid
    return result._replace(lastrowid=carried["rowid"])


def _roll_back(database: Any) -> None:
    """End a transaction that is hidden from Django. If LiteFS has stopped, call `close_if_interrupted` next."""
    if database.connection is not None and not database.connection.litefs_has_stopped():  # ROLLBACK would hang
        with suppress(sqlite3.Error, OperationalError):
            database.connection.rollback()


def _execute(database: Any, sql: str, parameters: Any) -> Result:
    return Result.of(database.create_cursor(), sql, parameters)


class FinishedCursor(DjangoCursor):
    """Shows the result of a statement that has run on another connection, until its own first statement."""

    def __init__(self, connection: Any, result: Result) -> None:
        super().__init__(connection)
        self._keep_rows(result.rows)
        self.__dict__.update(_changed=result.rowcount, _description=result.description, _rowid=result.lastrowid)

    @property
    def description(self) -> Any:
        return self.__dict__.get("_description", super().description)

    @property
    def lastrowid(self) -> Any:
        return self.__dict__.get("_rowid", super().lastrowid)


def _begin(database: Any, place: Hashable, begin: Callable[[], object], waited: float) -> None:
    """Begin in the group that this thread has joined, or take the writer lock."""
    locks = database.connection.locks
    with locks.waiting_at_most(locks.timeout - waited):
        begin()
    database.measured = place, time.monotonic()


def _wait_for_group(database: Any, place: Hashable, statement: Statement | None = None) -> float:
    """Return the seconds waited."""
    current_request.raise_if_forwarding()
    began, timeout = time.monotonic(), min(_PATIENCE, database.connection.locks.timeout)
    if not database.connection.prepare_for_groups() or database.connection.litefs_has_stopped():
        return 0.0
    database.connection.carried = group_tables.read_counters(database.connection, database.connection.carried)
    try:
        turn = database.connection.queue.wait(place, timeout, partial(_exchange, database), statement)
        if statement is not None and statement.group is not None:
            metrics.observe(metrics.writer_lock_wait, statement.began - began, database.alias)
        elif database.connection.group is None:
            database.connection.turn = turn
        else:
            database.connection.begin_member()
            metrics.observe_duration(metrics.writer_lock_wait, began, database.alias)
    except sqlite3.Error:  # the group has failed; BEGIN finds out if LiteFS has stopped
        pass
    except BaseException:
        database.connection.abandon_group()
        raise
    return time.monotonic() - began - (statement.duration if statement else 0.0)


def _exchange(database: Any, giver: Member) -> None:
    idle, busy = database.connection, giver.database.connection
    database.connection, giver.database.connection = busy, idle
    idle.carried, busy.carried = busy.carried, idle.carried
    idle.thread = busy.thread
    busy.add_member(giver)


def _is_old(database: Any) -> bool:
    group = database.connection.group
    return group is not None and time.monotonic() > group.began + _MAX_AGE


def _can_give(database: Any) -> bool:
    if _is_old(database):
        return False
    if not (
        database.connection.in_transaction and database.connection.locks.has_writer_lock and _can_exchange(database)
    ):
        return False
    with suppress(sqlite3.Error):  # COMMIT reports it
        return bool(database.connection.can_be_continued())
    return False


def _can_exchange(database: Any) -> bool:
    """Return True if the site cannot notice that it gets another connection."""
    if database.allow_thread_sharing or _references(database) > _own_references():
        return False
    connection = database.connection
    is_changed = connection.is_customized or connection.has_callbacks or connection.isolation_level is not None
    has_factories = connection.row_factory is not None or connection.text_factory is not str
    return connection.is_prepared and not (is_changed or has_factories or connection.is_inherited)


def _references(holder: Any) -> int:
    """Each cursor has one, and so has each variable in which the site keeps `connection.connection`."""
    return sys.getrefcount(holder.connection)


@cache
def _own_references() -> int:
    holder = SimpleNamespace(connection=sqlite3.Connection(":memory:"))
    try:
        return _references(holder) + 1  # that of SpillGuard
    finally:
        holder.connection.close()
