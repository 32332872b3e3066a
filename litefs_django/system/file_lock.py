"""File locks between all processes of this machine, three for each database.

- The writer lock makes writers queue. A connection holds it from BEGIN IMMEDIATE until COMMIT has returned.
- The commit lock is held during a commit and its check. The supervisor takes it to change the role or to stop LiteFS,
  because LiteFS would lose a commit in progress, and exit.
- The migration lock makes a second litefs_migrate on the primary wait, so that no migration runs twice.

All are flocks on files in RUN_PATH, which the kernel releases when their holder dies. flock has no timeout, so one
helper thread per process and file waits for the lock and passes it on in order of arrival. Without contention the lock
is taken directly (2 us).
"""

import fcntl
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from weakref import WeakSet

from litefs_django.system.interrupts import run_locked, run_with_cleanup, start_thread

IDLE_TIMEOUT = 10.0  # seconds until an unused helper thread ends
GIVE_UP_INTERVAL = 0.1  # seconds between two calls of `should_give_up`
# The supervisor takes this name's commit lock before it lists the others. A writer waits for it after creating one.
ADDED_DATABASES = "added-lock"  # no database can have this name

ShouldGiveUp = Callable[[], bool]


def writer_lock_path(run_path: Path, database: str) -> Path:
    return run_path / f"{database}.writer_lock"


def commit_lock_path(run_path: Path, database: str) -> Path:
    return run_path / f"{database}.commit_lock"


def migration_lock_path(run_path: Path, database: str) -> Path:
    return run_path / f"{database}.migration_lock"


def signals_path(run_path: Path) -> Path:
    """Return the path of the file that the sender of Django signals locks, and in which it saves the last state."""
    return run_path / "signals"


class FileLock:
    """An exclusive lock on a file, also between threads if each has its own FileLock. Not reentrant.

    `has_waited` is True if the last `acquire` had to wait. Opening raises OSError if the file cannot be created.
    After a fork the child's copy is closed, because it would keep the parent's lock, and reopened when used.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.has_waited = False
        self._has_taken = False
        self._file = _open(path)

    @property
    def is_held(self) -> bool:
        """True if this object holds the lock; False in a forked child."""
        return self._has_taken and self._file.is_open

    def acquire(self, timeout: float, should_give_up: ShouldGiveUp | None = None) -> bool:
        """Take the lock. Return False after `timeout` seconds, or once `should_give_up()` returns True."""
        self.has_waited = False
        try:
            self._has_taken = self._take(timeout, should_give_up)
        except BaseException:
            # The lock may have been taken before the interrupt.
            self._has_taken = True
            self.release()
            raise
        return self._has_taken

    def _take(self, timeout: float, should_give_up: ShouldGiveUp | None) -> bool:
        while True:
            if not self._file.is_open:
                self._file = _open(self.path)
            queue = self._file.find_queue()
            is_taken = queue.take_now(self._file)
            if not is_taken and not self._file.is_removed():
                self.has_waited = True
                if timeout <= 0:
                    return False
                is_taken = queue.wait(self._file, timeout, should_give_up)
                if not is_taken:
                    return False
            # A lock on a removed file does not exclude processes that open a new one.
            if is_taken and not self._file.is_removed():
                return True
            self._file.close()

    def release(self) -> None:
        """Release the lock if it is held."""
        if self.is_held:
            fcntl.flock(self._file.descriptor, fcntl.LOCK_UN)
        self._has_taken = False

    def close(self) -> None:
        """Release the lock and close the file."""
        self.release()  # a waiter's copy of the file would keep the lock
        self._file.close()

    def run_if_free(self, work: Callable[[], object]) -> bool:
        """Call `work` with the lock unless it is taken, then close the file. Return True if `work` has run."""

        def run() -> bool:
            is_taken = self.acquire(0)
            if is_taken:
                work()
            return is_taken

        return run_with_cleanup(self.close, run)


class _File:
    """An open lock file. It closes with its last reference, for example when a thread dies."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self._process = os.getpid()
        self._queue: _Queue | None = None
        _files.add(self)

    @property
    def is_open(self) -> bool:
        """True if this process has the file open.

        A uWSGI worker inherits open files: uWSGI forks without calling the functions of os.register_at_fork().
        """
        return self.descriptor >= 0 and self._process == os.getpid()

    def is_removed(self) -> bool:
        return not os.fstat(self.descriptor).st_nlink

    def find_queue(self) -> _Queue:
        if self._queue is None:
            self._queue = _queue(os.fstat(self.descriptor))
        return self._queue

    def close(self) -> None:
        descriptor = self.descriptor
        self.descriptor = -1
        if descriptor >= 0:
            os.close(descriptor)

    __del__ = close


class _Waiter:
    """A thread's place in a `_Queue`. The thread blocks on `wake`, which the helper thread releases."""

    def __init__(self, file: _File) -> None:
        # A copy, because the owner may close its file while the helper thread blocks on this one.
        self.file = _File(os.dup(file.descriptor))
        # At most one of these two becomes True, with the queue's lock.
        self.is_granted = False
        self.has_given_up = False
        self.error: OSError | None = None  # of the helper thread's flock()
        self.wake = threading.Lock()
        self.wake.acquire()


class _Queue:
    """The threads of this process that wait for a lock file, and the helper thread that takes it for them."""

    def __init__(self) -> None:
        self._waiters: deque[_Waiter] = deque()
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._thread: threading.Thread | None = None

    def take_now(self, file: _File) -> bool:
        """Take the lock if it is free and nobody waits for it. Return True if taken."""
        if self._waiters:
            return False
        try:
            fcntl.flock(file.descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def wait(self, file: _File, timeout: float, should_give_up: ShouldGiveUp | None) -> bool:
        """Queue for the lock. Return True if the helper thread has taken it for this file in time."""
        waiter = _Waiter(file)
        try:
            run_locked(self._lock, self._add, waiter)
            deadline = time.monotonic() + timeout
            step = threading.TIMEOUT_MAX if should_give_up is None else GIVE_UP_INTERVAL
            while True:
                remaining = max(0.0, deadline - time.monotonic())
                was_woken = waiter.wake.acquire(timeout=min(remaining, step))
                if was_woken or time.monotonic() >= deadline:
                    break
                if should_give_up is not None and should_give_up():
                    break
            if waiter.error is not None:
                raise waiter.error
            return run_locked(self._lock, self._give_up, waiter)
        except BaseException:
            run_locked(self._lock, self._give_up, waiter)
            raise

    def _add(self, waiter: _Waiter) -> None:
        if self._thread is None:
            thread = threading.Thread(target=self._run, name="litefs-writer-lock", daemon=True)
            start_thread(thread)
            # After the start: if a signal interrupts it, the thread may never run `_serve`.
            self._thread = thread
        # Notify first, so that an interrupt between these two lines leaves no waiter that the thread does not see.
        self._changed.notify_all()
        self._waiters.append(waiter)

    def _give_up(self, waiter: _Waiter) -> bool:
        """Stop waiting. Return True if the lock was granted in the meantime."""
        waiter.has_given_up = not waiter.is_granted
        # The helper thread may be blocked on the first waiter's file, and removes that waiter itself.
        if waiter.has_given_up and waiter in self._waiters and self._waiters[0] is not waiter:
            self._waiters.remove(waiter)
        return waiter.is_granted

    def _run(self) -> None:
        try:
            self._serve()
        finally:
            # After an error, `_add` starts another thread.
            with self._lock:
                if self._thread is threading.current_thread():
                    self._thread = None

    def _serve(self) -> None:
        """Take the lock for one waiter after the other. Return after IDLE_TIMEOUT without any."""
        while True:
            with self._lock:
                self._changed.wait_for(lambda: self._waiters, timeout=IDLE_TIMEOUT)
                if self._thread is not threading.current_thread():
                    # This thread's start was interrupted.
                    return
                if not self._waiters:
                    self._thread = None
                    return
                waiter = self._waiters[0]
            try:
                if not waiter.has_given_up:
                    _call_blocking(fcntl.flock, waiter.file.descriptor, fcntl.LOCK_EX)
            except OSError as error:
                waiter.error = error
            with self._lock:
                if waiter.has_given_up:
                    # Unlock before the queue is empty: then `take_now` may lock the same open file.
                    fcntl.flock(waiter.file.descriptor, fcntl.LOCK_UN)
                self._waiters.popleft()
                waiter.file.close()
                if not waiter.has_given_up:
                    waiter.is_granted = waiter.error is None
                    waiter.wake.release()


def has_green_threads() -> bool:
    """Return True if gevent or eventlet has patched sleep(). Then a blocking system call may stop all threads."""
    checks = (
        getattr(sys.modules.get("gevent.monkey"), "is_module_patched", None),
        getattr(sys.modules.get("eventlet.patcher"), "is_monkey_patched", None),
    )
    return any(is_patched("time") for is_patched in checks if is_patched)


def _call_blocking(function: Callable[..., None], *args: int) -> None:
    """Call `function`. With gevent or eventlet, use a real thread, so that the lock's holder can still run."""
    gevent = sys.modules.get("gevent.monkey")
    eventlet = sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_module_patched("threading"):
        import_module("gevent").get_hub().threadpool.apply(function, args)
    elif eventlet is not None and eventlet.is_monkey_patched("thread"):
        import_module("eventlet.tpool").execute(function, *args)
    else:
        function(*args)


def is_migrating(run_path: Path, databases: Iterable[str]) -> bool:
    """Return True while a litefs_migrate changes one of these databases on this node."""
    for database in databases:
        with suppress(OSError):  # the file may have been removed
            if find_holder(migration_lock_path(run_path, database)) is not None:
                return True
    return False


def find_holder(path: Path) -> int | None:
    """Return the id of the process that holds this lock; None if it is free, or the holder unknown (proc_locks(5)).

    On Btrfs, `stat` reports the subvolume's device, and /proc/locks the file system's. Inode numbers repeat in each
    subvolume, so there the process must also have the file open.
    """
    status = path.stat()
    device = f"{os.major(status.st_dev):02x}:{os.minor(status.st_dev):02x}"
    for line in Path("/proc/locks").read_text().splitlines():
        match line.split():
            case [_, "FLOCK", _, _, pid, place, *_] if place.endswith(f":{status.st_ino}"):
                if place.startswith(f"{device}:") or _has_open(int(pid), path):
                    return int(pid)
    return None


def _has_open(pid: int, path: Path) -> bool:
    """Compare only names: a `stat` of the process's other files could wait for LiteFS."""
    name = os.path.realpath(path)
    try:
        descriptors = os.listdir(f"/proc/{pid}/fd")
    except OSError:  # the process has ended, or belongs to another user
        return False
    for descriptor in descriptors:
        with suppress(OSError):  # it has just been closed
            if os.readlink(f"/proc/{pid}/fd/{descriptor}") == name:
                return True
    return False


_files: WeakSet[_File] = WeakSet()
_queues: dict[tuple[int, int, int], _Queue] = {}


def _queue(status: os.stat_result) -> _Queue:
    # By process id, because threads do not survive a fork. By inode, because the path may name a new file while the
    # removed one is still locked.
    key = (os.getpid(), status.st_dev, status.st_ino)
    queue = _queues.get(key)
    if queue is None:
        # Another thread may add one at the same time, and both must get the same.
        queue = _queues.setdefault(key, _Queue())
    return queue


def _open(path: Path) -> _File:
    flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW
    try:
        return _File(os.open(path, flags))
    except FileNotFoundError:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        return _File(os.open(path, flags | os.O_CREAT, 0o644))


def _after_fork() -> None:
    _queues.clear()
    for file in list(_files):
        file.close()


os.register_at_fork(after_in_child=_after_fork)
