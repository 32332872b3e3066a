"""The thread that looks after the connections of a process, also while the site does not use them.

Once per second, it closes stale and surplus connections, releases stray locks, and cancels reads that block
replication.
"""

import os
import sqlite3
import threading
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from weakref import ref

from litefs_django.conf.settings import LiteFSSettings
from litefs_django.db.backends.sqlite3 import pool
from litefs_django.db.backends.sqlite3.connection import GuardedConnection
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.backends.sqlite3.error_handling import LiteFSUnavailable
from litefs_django.db.backends.sqlite3.reading import read_lock
from litefs_django.db.backends.sqlite3.reading.long_reads import LongReads
from litefs_django.db.backends.sqlite3.role_tracking import RoleTracker
from litefs_django.db.backends.sqlite3.writing import stray_locks
from litefs_django.db.backends.sqlite3.writing.write_locks import open_lock
from litefs_django.system.file_lock import writer_lock_path
from litefs_django.system.interrupts import run_locked
from litefs_django.system.threads import Loop

# Seconds.
_INTERVAL = 1.0
_STATEMENT_TIMEOUT = 0.1  # for all running statements to end
_CLOSE_TIMEOUT = 3.0  # for other threads to stop using a deleted database
_PAUSE = 0.01


class Watcher:
    """Watches the connections of this process to one node."""

    def __init__(self, settings: LiteFSSettings) -> None:
        self._connections: set[ref[GuardedConnection]] = set()
        self._long_reads = LongReads(settings)
        self._mount_path = settings.mount_path
        self._loop: Loop | None = None
        # Held while a thread has the locks of other threads' connections, and during a fork.
        self.mutex = threading.RLock()

    def add(self, connection: GuardedConnection) -> None:
        """Call this before the connection's first statement."""
        if self._loop is None:
            self._start()
        run_locked(self.mutex, self._connections.add, ref(connection, self._connections.discard))

    def _start(self) -> None:
        """Start the thread. Another caller, or one that was interrupted, may start one too. Only `_loop` continues."""

        def step() -> None:
            if self._loop in (loop, None):
                self.check()
            else:
                loop.stop()

        loop = Loop("connections", step, _INTERVAL)
        with suppress(RuntimeError):  # the interpreter is shutting down
            self._loop = loop.start()

    def _open_connections(self, path: Path | None = None) -> list[GuardedConnection]:
        """Return all of them, or those to one database. The pool does not keep a connection that is in such a list."""
        connections = []
        for reference in self._connections.copy():
            connection = reference()
            if connection is None or connection.is_closed:
                continue
            if path is None or connection.database_file.path == path:
                connections.append(connection)
        return connections

    def _find_stale_roles(self) -> set[RoleTracker]:
        # `is_stale` can wait for LiteFS. Hold no reference to a connection meanwhile, so that the pool can keep it.
        roles = [connection.role for connection in self._open_connections()]
        return {role for role in roles if role.is_stale()}

    def check(self) -> None:
        """Do one round of the thread's work."""
        stale = self._find_stale_roles()
        for connection in [opened for opened in self._open_connections() if opened.role in stale]:
            run_locked(self.mutex, connection.closer.close_if_idle)
        for lock in read_lock.open_locks():
            lock.close_if_deleted()
        for file, device in stray_locks.find(self._mount_path):
            with closing(open_lock(file, writer_lock_path)) as writer_lock:
                if writer_lock.acquire(_INTERVAL):
                    run_locked(self.mutex, self._release_stray_locks, file, device)
        self._check_reads()
        run_locked(self.mutex, pool.close_surplus)

    def _check_reads(self) -> None:
        reads = [connection.reads for connection in self._open_connections()]
        until_long = self._long_reads.report(reads)
        if self._loop is not None:
            # Other readers wait for a read until it is reported as long.
            self._loop.interval = min(_INTERVAL, until_long)
        self._long_reads.check(reads)

    def _release_stray_locks(self, file: DatabaseFile, device: int) -> None:
        """Pause all readers of the database, so that none takes a lock meanwhile. If one is busy, do nothing."""
        connections = [opened for opened in self._open_connections(file.path) if opened.role.device == device]
        locks = [connection.reads.statement_lock for connection in connections]
        locks.append(read_lock.shared_read_lock(file.path, device, file.node_file).mutex)
        deadline = time.monotonic() + _STATEMENT_TIMEOUT
        with ExitStack() as stack:
            for lock in locks:
                if not lock.acquire(timeout=max(0.0, deadline - time.monotonic())):
                    return
                stack.callback(lock.release)
            stray_locks.release(file, device)

    def is_reading(self) -> bool:
        """True if a connection of this process is in a transaction, or may have rows left."""
        return any(connection.reads.is_reading() for connection in self._open_connections())

    def has_deleted(self, file: DatabaseFile, device: int) -> bool:
        """True if this process still has a deleted database of this name open."""
        roles = [connection.role for connection in self._open_connections(file.path)]
        if any(role.device == device and role.changes.file.is_deleted() for role in roles):
            return True
        return read_lock.shared_read_lock(file.path, device, file.node_file).is_deleted()

    def close_deleted(self, file: DatabaseFile, device: int) -> None:
        """Close all connections to a deleted database of this name. Raise LiteFSUnavailable if one stays in use.

        SQLite identifies a file by its inode number, so a new connection would share their locks and their WAL index.
        """
        deadline = time.monotonic() + _CLOSE_TIMEOUT
        while self.has_deleted(file, device):
            if time.monotonic() > deadline:
                raise as_deleted_error(file.path)
            for connection in self._open_connections(file.path):
                if connection.role.changes.file.is_deleted():
                    run_locked(self.mutex, connection.closer.close_if_idle)
            read_lock.shared_read_lock(file.path, device, file.node_file).close_if_deleted()
            time.sleep(_PAUSE)


def as_deleted_error(path: Path) -> sqlite3.OperationalError:
    return LiteFSUnavailable(
        f"{path} was deleted, but another connection of this process still uses it. Try again after its transaction."
    )


# By process id, because threads do not survive a fork, and by RUN_PATH.
_watchers: dict[tuple[int, Path], Watcher] = {}


def get_watcher(settings: LiteFSSettings) -> Watcher:
    key = (os.getpid(), settings.run_path)
    if key not in _watchers:
        # If two threads get here, setdefault() gives both the same watcher.
        _watchers.setdefault(key, Watcher(settings))
    return _watchers[key]


_forking = threading.local()


def _begin_fork() -> None:
    """Wait for the watchers: the child would inherit the locks that they hold, and could not close its connections."""
    _forking.watchers = []
    for (process, _), watcher in list(_watchers.items()):
        if process == os.getpid():
            watcher.mutex.acquire()
            _forking.watchers.append(watcher)


def _end_fork() -> None:
    while _forking.watchers:
        _forking.watchers.pop().mutex.release()


os.register_at_fork(before=_begin_fork, after_in_parent=_end_fork)
