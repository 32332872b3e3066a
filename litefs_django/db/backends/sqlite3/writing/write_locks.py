"""The writer lock and the commit lock of one connection.

The writer lock keeps other writers out, for a whole transaction. The commit lock keeps the supervisor from changing the
role or stopping LiteFS, only during a commit and its confirmation. So an open transaction does not hold that lock while
the site's code runs. A connection takes the writer lock first.
"""

import os
import sqlite3
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Protocol
from weakref import WeakSet, ref

from litefs_django import metrics
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.backends.sqlite3.writing.precedence import Precedence
from litefs_django.system.file_lock import ADDED_DATABASES, FileLock, ShouldGiveUp, commit_lock_path, writer_lock_path
from litefs_django.system.interrupts import run_with_cleanup

_FROZEN = 0.5  # seconds after its deadline at which a wait shows that the whole process has stood still


class WriteLocks:
    """Writer lock and commit lock; each file is opened when its lock is first taken.

    Taking a lock raises OperationalError: 'database is locked' after `timeout` seconds or when `should_give_up()`
    returns True, or the reason why the lock file cannot be opened.
    """

    taken_by: int | None = None  # the thread that took the writer lock last

    def __init__(self, database_file: DatabaseFile, timeout: float) -> None:
        self._database_file = database_file
        self.timeout = timeout
        # The seconds that the statement has already waited elsewhere. See `run_having_waited`.
        self._waited = 0.0
        self._writer_lock: FileLock | None = None
        self._commit_lock: FileLock | None = None
        self._precedence: Precedence | None = None

    @property
    def has_writer_lock(self) -> bool:
        return self._writer_lock is not None and self._writer_lock.is_held

    @property
    def has_commit_lock(self) -> bool:
        return self._commit_lock is not None and self._commit_lock.is_held

    def take_writer_lock(self, should_give_up: ShouldGiveUp, *, with_commit_lock: bool = False) -> float:
        """Take the writer lock and return the seconds waited, or 0.0 if that was less than a tenth of the timeout.

        With the commit lock, both must come within the timeout. The caller releases them, also after an exception.
        """
        if self._writer_lock is None:
            self._writer_lock = open_lock(self._database_file, writer_lock_path)
        begin = time.monotonic()
        deadline = begin + self.timeout - self._waited
        try:
            self._acquire(self._writer_lock, deadline, should_give_up)
        finally:
            metrics.observe_duration(metrics.writer_lock_wait, begin, self._database_file.alias)
        self.taken_by = threading.get_ident()
        self._precedence = Precedence(self._database_file.path)
        _last_writers[self._database_file.alias] = ref(self), time.monotonic()
        if with_commit_lock:
            self.take_commit_lock(should_give_up, deadline)
        waited = time.monotonic() - begin + self._waited
        return self.ignore_if_short(waited)

    def ignore_if_short(self, waited: float) -> float:
        """Return these seconds, or 0.0 if they are few. Subtracting them from SQLite's timeout costs three PRAGMAs."""
        return waited if waited > self.timeout / 10 else 0.0

    def take_commit_lock(self, should_give_up: ShouldGiveUp, deadline: float | None = None) -> bool:
        """Take the commit lock and return True if another holder had it before."""
        if deadline is None:
            deadline = time.monotonic() + self.timeout - self._waited
        has_waited = False
        if self._commit_lock is None:
            lock = open_lock(self._database_file, commit_lock_path)
            has_waited = self._wait_as_added_database(deadline, should_give_up)
            # Keep the lock only now, so that the next call repeats a wait that has failed.
            self._commit_lock = lock
        self._acquire(self._commit_lock, deadline, should_give_up)
        return self._commit_lock.has_waited or has_waited

    def _wait_as_added_database(self, deadline: float, should_give_up: ShouldGiveUp) -> bool:
        """Wait while the supervisor blocks commits. Return True after a wait.

        The supervisor takes each commit lock that exists. It blocks newer databases with the lock ADDED_DATABASES.
        """
        path = commit_lock_path(self._database_file.settings.run_path, ADDED_DATABASES)
        if not os.path.exists(path):
            return False
        lock = _open_lock_file(path)
        run_with_cleanup(lock.close, self._acquire, lock, deadline, should_give_up)
        return lock.has_waited

    def run_having_waited[T](self, seconds: float, work: Callable[..., T], *args: Any) -> T:
        """Return `work(*args)`, in which these seconds count towards the timeout."""

        def run() -> T:
            self._waited = seconds
            return work(*args)

        # This runs in C. A signal's exception could interrupt a Python function, and shorten all later timeouts.
        reset = partial(setattr, self, "_waited", 0.0)
        return run_with_cleanup(reset, run)

    def end_precedence(self) -> None:
        if self._precedence is not None:
            self._precedence.end()
            self._precedence = None

    def release_writer_lock(self) -> None:
        if self._writer_lock is not None:
            self._writer_lock.release()
        self.end_precedence()

    def release_commit_lock(self) -> None:
        if self._commit_lock is not None:
            self._commit_lock.release()

    def close(self) -> None:
        for lock in (self._commit_lock, self._writer_lock):
            if lock is not None:
                lock.close()

    def _acquire(self, lock: FileLock, deadline: float, should_give_up: ShouldGiveUp) -> None:
        try:
            is_taken = lock.acquire(max(0, deadline - time.monotonic()), should_give_up)
            if not is_taken and time.monotonic() > deadline + _FROZEN:
                # Another thread has kept the GIL, so a holder in this process could not go on either. Plain SQLite
                # would have finished its statement without the GIL.
                is_taken = lock.acquire(self.timeout, should_give_up)
        except OSError as error:  # the file was removed and cannot be made again
            raise _as_lock_file_error(lock.path, error) from error
        if not is_taken:
            raise sqlite3.OperationalError("database is locked")


# By alias: the connection of this process that took the writer lock last, and when.
_last_writers: dict[str, tuple[ref[WriteLocks], float]] = {}


def longest_write() -> float:
    """Return the age in seconds of the oldest writer lock that this process holds, or 0."""
    times = []
    for reference, since in _last_writers.copy().values():
        locks = reference()
        if locks is not None and locks.has_writer_lock:
            times.append(since)
    return time.monotonic() - min(times) if times else 0.0


def holds_writer_lock() -> bool:
    """Return True if this thread holds the writer lock of any database."""
    all_locks = [reference() for reference, _ in _last_writers.copy().values()]
    return any(locks and locks.has_writer_lock and locks.taken_by == threading.get_ident() for locks in all_locks)


def open_lock(database_file: DatabaseFile, path_of: Callable[[Path, str], Path]) -> FileLock:
    """Open one of the database's locks (file_lock.py). Raise OperationalError if that is impossible."""
    return _open_lock_file(path_of(database_file.settings.run_path, database_file.path.name))


def _open_lock_file(path: Path) -> FileLock:
    try:
        return FileLock(path)
    except OSError as error:
        raise _as_lock_file_error(path, error) from error


def _as_lock_file_error(path: Path, error: OSError) -> sqlite3.OperationalError:
    return sqlite3.OperationalError(
        f"Cannot write: the lock file {path} cannot be opened ({error.strerror}). "
        'Set LITEFS["RUN_PATH"] to a local directory that this user may write to.'
    )


def run_with_remaining_timeout[T](waited: float, connection: sqlite3.Connection, statement: Callable[[], T]) -> T:
    """Run a statement after `waited` seconds for a lock, with what is left of SQLite's own timeout.

    SQLite only waits for programs that write without the writer lock.
    """
    if not waited:
        return statement()
    execute = sqlite3.Cursor(connection).execute
    (timeout,) = execute("PRAGMA busy_timeout").fetchone()

    def run() -> T:
        execute(f"PRAGMA busy_timeout = {max(0, timeout - round(waited * 1000))}")
        return statement()

    return run_with_cleanup(lambda: execute(f"PRAGMA busy_timeout = {timeout}"), run)


class _Holder(Protocol):
    connection: sqlite3.Connection
    locks: WriteLocks


class _EndOfThread:
    """Closes the connections that hold the writer lock when their thread ends, as a thread-local variable."""

    def __init__(self) -> None:
        self.holders: WeakSet[_Holder] = WeakSet()
        self._process = os.getpid()
        self._thread = threading.get_ident()

    def __del__(self) -> None:
        if os.getpid() != self._process or sys.is_finalizing():
            # After a fork or at exit, close() could wait forever for a thread that no longer runs.
            return
        for holder in self.holders:
            # Another thread may be writing through a connection that both share.
            if holder.locks.has_writer_lock and holder.locks.taken_by == self._thread:
                holder.connection.close()


_thread = threading.local()


def close_with_thread(holder: _Holder) -> None:
    """Close its connection if the current thread ends in a transaction: garbage collection may come much later."""
    if not hasattr(_thread, "end"):
        _thread.end = _EndOfThread()
    _thread.end.holders.add(holder)
