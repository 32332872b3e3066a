"""Keeps SQLite's read lock between the queries of a process.

SQLite locks the database for each query outside of a transaction. On LiteFS, that takes longer than a small query. But
all connections of a process share one read lock: while one of them is in a read transaction, the others need no lock of
their own. So each process has an additional connection that is in a read transaction for up to 50 ms at a time.

SQLite also shares the -shm file. While the additional connection is open, others open in half of the time.

A process releases the lock while LiteFS needs its own (`making_room.py`).

Once per second, all processes of the machine release the lock for 50 ms. Otherwise SQLite could never reset the WAL on
the primary: for that, no read transaction may be open during a commit.
"""

import os
import sqlite3
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from django.core.signals import request_started
from django.dispatch import receiver

from litefs_django.db.backends.sqlite3.changes import FileHandle
from litefs_django.db.log import logger
from litefs_django.ipc.node_file import NOT_WAITING, NodeFile, boottime_ns
from litefs_django.litefs.mount import WRITABLE
from litefs_django.system.interrupts import run_if_free, run_locked, run_with_cleanup, start_thread

_MAX_AGE_NS = 50_000_000  # of a read transaction
_GAP_INTERVAL_NS = 1_000_000_000
_GAP_NS = 50_000_000  # time without the lock at the beginning of each interval
_UNUSED = 60.0  # seconds without reads after which the thread closes the connection
_INTERVAL = 0.005  # seconds between the thread's checks while the lock is taken

# Held while an additional connection is opened, and during a fork.
_opening = threading.RLock()


class ReadLock:
    """The read lock that this process shares for one database on one mount.

    A reader takes the lock in `prepare_read`, and then wakes a thread that releases it in time. That thread lives as
    long as the additional connection. Only the holder of `mutex` changes the attributes, but any thread may read them.
    """

    def __init__(self, path: Path, node_file: NodeFile) -> None:
        self._path = path
        self._node_file = node_file
        # The boottime_ns() from which the next reader takes the lock again, and the thread releases it.
        self._expires_at = 0
        # The additional connection, and a handle that shows if its file was deleted.
        self._connection: sqlite3.Connection | None = None
        self._file: FileHandle | None = None
        # A new object each time the lock is taken, and None without the lock. LiteFS changes no page meanwhile.
        self.period: object = None
        # Releasing this lock wakes the thread. A signal's exception can break a threading.Event.
        self._asleep = threading.Lock()
        self._asleep.acquire()
        # Held while the connection is used. After LiteFS was killed, that can take 10 s.
        self.mutex = threading.RLock()

    @property
    def is_open(self) -> bool:
        """True if the additional connection is open."""
        return self._connection is not None

    def prepare_read(self) -> bool:
        """Take the lock. Call this before a read outside of a transaction, unless LiteFS needs its own lock.

        Return True if it was time to take the lock, which happens every 50 ms in a process that serves requests.
        """
        if boottime_ns() >= self._expires_at and is_serving():
            return run_if_free(self.mutex, lambda: run_with_cleanup(self._wake, self._take))
        return False

    def _take(self) -> None:
        """Begin the next period. It ends early if a gap begins or ends, in which no process keeps the lock."""
        now = boottime_ns()
        since_gap = now % _GAP_INTERVAL_NS
        is_gap = since_gap < _GAP_NS
        next_change = _GAP_NS if is_gap else _GAP_INTERVAL_NS
        self._expires_at = now + min(_MAX_AGE_NS, next_change - since_gap)
        # This fails if LiteFS has stopped or is applying a transaction. Each query then takes its own lock.
        with suppress(sqlite3.Error, OSError):
            self._renew_transaction(is_gap=is_gap)

    def _renew_transaction(self, *, is_gap: bool) -> None:
        if self._connection is None:
            # Do not wait for another thread that forks, or opens a connection.
            run_if_free(_opening, self._open)
        if self._connection is None:
            return
        self.period = None
        if self._connection.in_transaction:
            self._connection.execute("COMMIT")
        # A replica may keep the lock only if the node file can report waiting transactions (0 means unknown). A
        # connection of a former primary can still read, so only the file shows the role.
        if not is_gap and (self._node_file.waiting_since() != 0 or os.stat(self._path).st_mode & WRITABLE):
            self._connection.execute("BEGIN")
        # BEGIN takes no lock. This read does, and keeps it only inside a transaction.
        self._connection.execute("SELECT 1 FROM sqlite_master LIMIT 1").fetchone()
        if self._connection.in_transaction:
            self.period = object()

    def _open(self) -> None:
        """Open the connection and start its thread. Without that thread, an idle process would keep the lock."""
        # An earlier attempt may have left its handle.
        self.close()
        self._file = FileHandle(self._path)
        uri = f"file:{quote(str(self._path))}?mode=ro"
        connection = sqlite3.connect(uri, uri=True, timeout=0, isolation_level=None, check_same_thread=False)
        try:
            start_thread(threading.Thread(target=self._watch, args=[connection], name="litefs-read-lock", daemon=True))
        except RuntimeError:
            # There are too many threads or processes.
            connection.close()
        else:
            self._connection = connection

    def _wake(self) -> None:
        with suppress(RuntimeError):  # it is released already
            self._asleep.release()

    def release(self) -> None:
        connection = self._connection
        if connection is None:
            return
        # Another thread may have closed the connection, or LiteFS may have stopped. Both release the lock.
        with suppress(sqlite3.Error):
            if connection.in_transaction:
                run_locked(self.mutex, self._commit, connection)

    def _commit(self, connection: sqlite3.Connection) -> None:
        self._expires_at = 0
        self.period = None
        if connection.in_transaction:
            connection.execute("COMMIT")

    def close(self) -> None:
        """Close the additional connection. Call this with `mutex`."""
        self.period = None
        connection = self._connection
        self._connection = None
        self._expires_at = 0
        if connection is not None:
            connection.close()
            # The thread finds its connection gone, and ends.
            self._wake()
        if self._file is not None:
            self._file.close()

    def is_deleted(self) -> bool:
        """True if the additional connection has a deleted database open."""
        return self._file is not None and self._file.is_deleted()

    def close_if_deleted(self) -> None:
        if self.is_deleted():
            run_if_free(self.mutex, self.close)

    def _remaining(self) -> float:
        return max(0, self._expires_at - boottime_ns()) / 1e9

    def _watch(self, connection: sqlite3.Connection) -> None:
        """Run `_release_in_time`. After an error close the connection: the next read opens another one."""
        try:
            # Wait for `_open`. If it was interrupted, nobody else has this connection.
            with self.mutex:
                if self._connection is not connection:
                    connection.close()
            self._release_in_time(connection)
        except BaseException:
            with self.mutex:
                if self._connection is connection:
                    self.close()
            logger.exception("The thread that releases SQLite's read lock failed. The next read starts a new one.")

    def _release_in_time(self, connection: sqlite3.Connection) -> None:
        """Release the lock when it expires or a transaction is waiting. Close the connection if it is unused."""
        while self._connection is connection:
            if not self._asleep.acquire(timeout=_UNUSED):
                with self.mutex:
                    # A reader may have taken the lock, and woken this thread, since the timeout.
                    if self._asleep.locked():
                        self.close()
                continue
            while True:
                # Only replicas have waiting transactions. Each time this thread wakes up, it delays the others.
                time.sleep(_INTERVAL if self._node_file.waiting_since() else self._remaining())
                if boottime_ns() >= self._expires_at or self._node_file.waiting_since() > NOT_WAITING:
                    break
            self.release()


# Ids of the processes that serve requests. Only they keep the lock: uWSGI forks after importing the project without
# calling the functions of os.register_at_fork(), and a child must not inherit the lock.
_serving: set[int] = set()


@receiver(request_started)
def _begin_serving(**kwargs: object) -> None:
    uwsgi = sys.modules.get("uwsgi")
    # Without threads, a uWSGI worker keeps the GIL while it waits for requests, so `_watch` could not release the lock.
    if uwsgi is None or uwsgi.has_threads:
        _serving.add(os.getpid())


def is_serving() -> bool:
    """True if this process has received a request since it imported this module."""
    return os.getpid() in _serving


# By process id, as uWSGI's workers inherit this dict; by path; and by st_dev, because a connection to a LiteFS that was
# killed can hang for ten seconds.
_locks: dict[tuple[int, Path, int], ReadLock] = {}


def shared_read_lock(path: Path, device: int, node_file: NodeFile) -> ReadLock:
    key = (os.getpid(), path, device)
    if key not in _locks:
        # If two threads get here, setdefault() gives both the same lock.
        _locks.setdefault(key, ReadLock(path, node_file))
    return _locks[key]


def open_locks() -> list[ReadLock]:
    """Return the locks of this process whose additional connection is open."""
    return [lock for (process, *_), lock in list(_locks.items()) if lock.is_open and process == os.getpid()]


_closed_for_fork: list[ReadLock] = []


def _begin_fork() -> None:
    """Close the connections: SQLite in the child would rely on the parent's locks."""
    _opening.acquire()
    for (process, *_), lock in list(_locks.items()):
        if process == os.getpid():
            lock.mutex.acquire()
            lock.close()
            _closed_for_fork.append(lock)


def _end_fork() -> None:
    while _closed_for_fork:
        _closed_for_fork.pop().mutex.release()
    _opening.release()


os.register_at_fork(before=_begin_fork, after_in_parent=_end_fork, after_in_child=_end_fork)
