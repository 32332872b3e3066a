"""Lets single statements that wait at the same time share one commit (../DESIGN.md, "Groups")."""

import copy
import os
import sqlite3
import threading
import time
from collections import deque
from collections.abc import Callable
from contextvars import Context
from decimal import Decimal
from functools import partial
from typing import Any

from litefs_django import metrics
from litefs_django.db import current_request
from litefs_django.db.backends.sqlite3.writing.confirmation import Commit
from litefs_django.db.backends.sqlite3.writing.failures import as_unknown_outcome
from litefs_django.db.backends.sqlite3.writing.group_connection import GroupConnection, Result
from litefs_django.db.log import logger
from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.system.file_lock import GIVE_UP_INTERVAL
from litefs_django.system.interrupts import run_locked, run_with_cleanup, start_thread

# CPU seconds after which a group takes no further statement, so that other writers get their turn. In 50 ms by the
# clock, a busy machine runs only one or two, and all others would have to queue for the writer lock again.
_MAX_WORK = 0.05
_MAX_AGE = 1.0  # seconds by the clock, so that the callers and the other writers do not time out
_IDLE = 1.0  # seconds without statements after which the thread ends
_LIFETIME = 5.0  # seconds after which the connection is replaced: only a new one reads the statistics of ANALYZE

_PLAIN_TYPES = (type(None), int, float, str, bytes, memoryview)
_DJANGO = "django.db.backends.sqlite3.base"


def is_portable(parameters: Any) -> bool:
    """Return True if sqlite3 calls none of the site's code for these parameters, or for returned rows."""
    if type(parameters) not in (tuple, list):
        return False
    kinds = set(map(type, parameters))
    if not all(map(_is_plain, kinds)):
        return False
    converters = list(sqlite3.converters.values())
    return all(map(_is_django_converter, converters))


def _is_django_converter(converter: object) -> bool:
    if getattr(converter, "__module__", "") == _DJANGO:
        return True
    # Django converts booleans with b"1".__eq__.
    return type(getattr(converter, "__self__", None)) is bytes


def _is_plain(kind: type) -> bool:
    """Return True if sqlite3 binds this type by itself. Subclasses count, such as TextChoices and SafeString."""
    if adapter := sqlite3.adapters.get((kind, sqlite3.PrepareProtocol)):
        # Django registers this adapter.
        return (kind, adapter) == (Decimal, str)
    return issubclass(kind, _PLAIN_TYPES) and not hasattr(kind, "__conform__")


class Statement:
    """A write outside of a transaction. If it is done without an `outcome`, nothing of it is saved.

    The queue's thread sets `result` and `outcome` while it has taken the statement. The caller reads them afterwards.
    """

    def __init__(self, sql: str, parameters: Any) -> None:
        self.sql = sql
        self.parameters = parameters
        self.request = current_request.get()
        self.began = time.monotonic()
        self.result: Result | None = None
        self.outcome: Commit | CommitOutcomeUnknown | None = None
        # True from the moment the queue's thread takes the statement until it releases `done`.
        self.is_taken = False
        # This lock serves as an event. A signal's exception can break a threading.Event.
        self.done = threading.Lock()
        self.done.acquire()


class GroupQueue:
    """The statements that wait for one database, and the thread that runs them."""

    def __init__(self, alias: str, connect: Callable[[], GroupConnection]) -> None:
        # The threads that run a single statement now, in a group or alone.
        self.writers: set[object] = set()
        self._alias = alias
        self._connect = connect
        # Protects `_waiting` and `_thread`. Under it, a statement is either taken by the thread, or withdrawn.
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._waiting: deque[Statement] = deque()
        # The only thread that may take statements. None while the queue is idle.
        self._thread: threading.Thread | None = None

    def run_as_writer(self, write: Callable[[bool], None]) -> None:
        """Count this thread as a writer during `write`. Its argument is True if it is not alone and may call `run`."""
        thread = threading.get_ident()

        def run() -> None:
            self.writers.add(thread)
            write(len(self.writers) > 1)

        if thread in self.writers or (self._thread and thread == self._thread.ident):
            # A signal handler or a __del__ method is writing. In a group, it would wait for its own thread.
            write(False)
        else:
            run_with_cleanup(partial(self.writers.discard, thread), run)

    def run(self, statement: Statement, timeout: float) -> Result | None:
        """Return the result once the statement is saved, or None if it has to run alone. Raise CommitOutcomeUnknown."""
        run_with_cleanup(partial(self._leave, statement), self._wait, statement, timeout)
        if isinstance(statement.outcome, CommitOutcomeUnknown):
            raise statement.outcome
        if statement.outcome is None:
            return None
        statement.outcome.wait_for_standby()
        return statement.result

    def _wait(self, statement: Statement, timeout: float) -> None:
        """Add the statement to the queue, and wait until it is done or the timeout has passed."""
        is_added = run_locked(self._lock, self._add, statement)
        if not is_added:
            return
        deadline = statement.began + timeout
        is_done = False
        while not is_done:
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                return
            # Wait in steps: a task's timeout exception does not wake a thread.
            is_done = statement.done.acquire(timeout=min(remaining, GIVE_UP_INTERVAL))

    def _leave(self, statement: Statement) -> None:
        """Return once the outcome is decided, also after an interrupt: the caller may check what is saved."""
        try:
            run_locked(self._lock, self._remove, statement)
            if statement.is_taken:
                statement.done.acquire()
        finally:
            if statement.is_taken:
                # Another exception is already on its way. This call only records the unknown outcome in the request.
                as_unknown_outcome(self._alias, "its thread was interrupted")
            elif isinstance(statement.outcome, CommitOutcomeUnknown):
                current_request.record_unknown_commit(statement.outcome)

    def close_connection(self) -> None:
        """Close the group's connection, unless a group runs now."""
        run_locked(_closing, self._close_connection)

    def _close_connection(self) -> None:
        connection = _unused.pop(self, None)
        if connection is not None:
            connection.close()

    def _add(self, statement: Statement) -> bool:
        """Add the statement, and start the queue's thread if necessary. Return False if that is impossible."""
        if self._thread is None:
            # An empty context keeps the thread from inheriting the current request.
            thread = threading.Thread(target=self._run, name="litefs-groups", daemon=True, context=Context())
            try:
                start_thread(thread)
            except RuntimeError:  # too many threads, or the interpreter is shutting down
                return False
            self._thread = thread
        # The thread continues only after the caller has released `_lock`, so it finds the statement.
        self._changed.notify_all()
        self._waiting.append(statement)
        return True

    def _remove(self, statement: Statement) -> None:
        if statement in self._waiting:
            self._waiting.remove(statement)

    # The queue's thread.

    def _run(self) -> None:
        try:
            self._serve()
        finally:
            # After an error, `_add` starts another thread.
            with self._lock:
                if self._thread is threading.current_thread():
                    self._thread = None

    def _serve(self) -> None:
        while self._wait_for_statement():
            taken: list[Statement] = []
            try:
                self._run_group(taken)
            except Exception:
                logger.debug("A group of statements failed.", exc_info=True)
                # Without an outcome, each statement runs alone and gets its own error. Include those that still wait.
                while self._take(taken) is not None:
                    pass
            finally:
                _wake_callers(taken)

    def _wait_for_statement(self) -> bool:
        """Return False if the thread has to end."""
        with self._lock:
            # If a signal has interrupted `_add`, this thread runs without being the queue's thread.
            if self._thread is not threading.current_thread():
                return False
            if self._changed.wait_for(lambda: self._waiting, _IDLE):
                return True
            self._thread = None
        self.close_connection()
        return False

    def _take(self, taken: list[Statement]) -> Statement | None:
        """Move the next waiting statement to `taken`, and return it. Its caller can no longer withdraw it."""
        with self._lock:
            if not self._waiting:
                return None
            statement = self._waiting.popleft()
            taken.append(statement)
            statement.is_taken = True
            return statement

    def _run_group(self, taken: list[Statement]) -> None:
        """Run and commit the waiting statements. Add each to `taken`, so that it is known after an exception, too."""
        connection = _unused.pop(self, None)
        if connection is None:
            connection = self._connect()
        is_usable = False
        try:
            connection.begin()
            end_of_work = time.thread_time() + _MAX_WORK
            end = time.monotonic() + _MAX_AGE
            while time.thread_time() < end_of_work and time.monotonic() < end:
                statement = self._take(taken)
                if statement is None:
                    break
                # BEGIN has already recorded the wait of the first statement.
                if len(taken) > 1:
                    metrics.observe_duration(metrics.writer_lock_wait, statement.began, self._alias)
                statement.result = connection.run(statement.sql, statement.parameters)
            members = [member for member in taken if member.result is not None]
            is_usable = self._commit(connection, members)
        finally:
            if is_usable and time.monotonic() < connection.opened_at + _LIFETIME:
                _unused[self] = connection
            else:
                # Closing rolls back, even after LiteFS has stopped.
                connection.close()

    def _commit(self, connection: GroupConnection, members: list[Statement]) -> bool:
        """Set the outcome of the members. Return False if the connection has to be closed."""
        if not members:
            connection.roll_back()
            return True
        outcome: Commit | CommitOutcomeUnknown | None
        try:
            outcome = connection.commit([member.request for member in members], time.monotonic() - members[0].began)
        except CommitOutcomeUnknown as error:
            outcome = error
        except BaseException as error:
            outcome = as_unknown_outcome(self._alias, f"it failed with {error!r}")
        for member in members:
            # Each thread raises an exception of its own, because raising changes its traceback.
            member.outcome = copy.copy(outcome) if isinstance(outcome, Exception) else outcome
        return isinstance(outcome, Commit)


def _wake_callers(taken: list[Statement]) -> None:
    while taken:
        statement = taken.pop(0)
        # This comes first: `_leave` would wait for `done` a second time if its caller woke up with `is_taken`.
        statement.is_taken = False
        statement.done.release()


# The connections between two groups. A thread owns one once it has removed it here.
_unused: dict[GroupQueue, GroupConnection] = {}
_closing = threading.RLock()  # held while such a connection is closed, and during a fork


def _begin_fork() -> None:
    """Close the connections: SQLite in the child would rely on the parent's locks."""
    _closing.acquire()
    for queue in list(_unused):
        queue.close_connection()


os.register_at_fork(before=_begin_fork, after_in_parent=_closing.release, after_in_child=_closing.release)
