"""The work that requests cause on this machine. A planned change of primary holds new work back, and waits for the old.

A view that the change interrupts can neither go on nor start again, and may have charged a card. So both sides lock
bytes of one file in RUN_PATH, and Linux releases the locks of a process that dies:

    byte KIND               a shared lock of each request of that Kind
    byte Work.byte          in its place, a lock that also tells the view and the start
    byte _GATES + KIND      a shared lock of the supervisor, while no request of that Kind may start
    byte _ANNOUNCEMENT      the same, while requests must tell their views
    byte _VIEW_GATES + VIEW the same, while no request for that view may start

Each side takes its own lock before it looks for the other's, so at least one of them sees the other.
"""

import fcntl
import os
import struct
import threading
import time
import zlib
from collections import Counter
from collections.abc import Callable
from contextlib import closing, suppress
from enum import IntEnum
from functools import partial
from pathlib import Path
from typing import NamedTuple

from litefs_django.system.system_calls import F_OFD_GETLK, F_OFD_SETLK

NAME = "unfinished_requests"

_VIEWS = 1 << 16
_MILLISECONDS = 1 << 42  # of time.monotonic(); more than a century
_BYTES_PER_KIND = _VIEWS * _MILLISECONDS

_GATES = 8
_ANNOUNCEMENT = 16
_VIEW_GATES = 17
_WORK = _VIEW_GATES + _VIEWS

_FLOCK = struct.Struct("hhqqi4x")  # type, whence, start, length, pid


class Kind(IntEnum):
    """The kinds of work. A request can be of several. Work can only start work of its own kind, or of a later one.

    A thread always tells its view, because its own byte is that of a gate.
    """

    PAGE = 0  # it probably only reads, and may never end
    WRITE = 1  # it needs the role until its end
    PARTLY_SAVED = 2  # it has committed, and may have more to commit, such as its session
    TASK = 3  # no request, but a task of a worker (unfinished_tasks.py)
    JOB = 4  # a command under litefs_on_primary
    RESPONSE = 5  # the site's code after the view, such as a stream; it may never end
    SOCKET = 6  # the consumer of a WebSocket, which closes when its gate does
    FORM_STREAM = 7  # the streaming response of a write
    THREAD = 8  # a thread that other work has started, or a call that it has given to a pool of threads


class Work(NamedTuple):
    """A running request, or what it has left running. `view` and `start` are None unless it has told them."""

    kind: Kind
    view: int | None = None
    start: float | None = None  # time.monotonic()

    @property
    def byte(self) -> int:
        if self.view is None or self.start is None:
            return self.kind
        return _WORK + self.kind * _BYTES_PER_KIND + self.view * _MILLISECONDS + round(self.start * 1000)

    @classmethod
    def from_byte(cls, byte: int) -> Work:
        """Return the work that has told its view with a lock on this byte."""
        kind, rest = divmod(byte - _WORK, _BYTES_PER_KIND)
        view, milliseconds = divmod(rest, _MILLISECONDS)
        return cls(Kind(kind), view, milliseconds / 1000)


def number_view(name: str) -> int:
    """Return the number of a view in all processes. If two views get the same one, they only wait together."""
    return zlib.crc32(name.encode()) % _VIEWS


class _Locks:
    """An open descriptor of the file, with its locks. Raise OSError if litefs_run has not created the file."""

    def __init__(self, run_path: Path) -> None:
        self._descriptor = os.open(f"{run_path}/{NAME}", os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)

    def lock(self, byte: int) -> None:
        fcntl.fcntl(self._descriptor, F_OFD_SETLK, _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, byte, 1, 0))

    def unlock(self, byte: int) -> None:
        fcntl.fcntl(self._descriptor, F_OFD_SETLK, _FLOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, byte, 1, 0))

    def _find_lock(self, first: int, count: int = 1) -> int | None:
        """Return any one of these bytes that others have locked."""
        found = fcntl.fcntl(self._descriptor, F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, first, count, 0))
        kind, _, byte, _, _ = _FLOCK.unpack(found)
        # Linux joins the adjacent locks of one descriptor, so the lock may begin before `first`.
        return None if kind == fcntl.F_UNLCK else max(first, int(byte))

    def _is_locked_by_others(self, first: int, count: int = 1) -> bool:
        return self._find_lock(first, count) is not None

    def close(self) -> None:
        # Closing is not enough: a process that the view has forked has the descriptor, too.
        fcntl.fcntl(self._descriptor, F_OFD_SETLK, _FLOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, 0, 0, 0))
        self.close_without_unlocking()

    def close_without_unlocking(self) -> None:
        os.close(self._descriptor)


class RunningRequest(_Locks):
    """The side of a request. It counts until `close`. With `view`, a result of `number_view`, it tells that view."""

    def __init__(self, run_path: Path, view: int | None = None) -> None:
        super().__init__(run_path)
        self._view = view
        self._start = None if view is None else time.monotonic()

    def count_as(self, kind: Kind) -> None:
        self.lock(Work(kind, self._view, self._start).byte)

    def is_change_planned(self) -> bool:
        """Return True if any gate is closed, or if requests must tell their views. Call `count_as` first."""
        return self._is_locked_by_others(_GATES, _WORK - _GATES)

    def is_held_back(self, kind: Kind) -> bool:
        """Return True if no work of this kind may start now. Call `count_as` first."""
        return self._is_locked_by_others(_GATES + kind)

    def is_view_held_back(self) -> bool:
        return self._view is not None and self._is_locked_by_others(_VIEW_GATES + self._view)


class WorkOfProcess:
    """The side of what requests leave running. One view may queue thousands of calls, so all share one descriptor.

    Thread-safe.
    """

    def __init__(self) -> None:
        self._locks: _Locks | None = None  # while any work counts
        self._counts = Counter[int]()  # by byte
        self._mutex = threading.RLock()  # the garbage collector can end work at any moment

    def add(self, run_path: Path, kind: Kind, view: int) -> Callable[[], None]:
        """Count work that begins now. Return the function to call once at its end. Raise OSError."""
        # Work that begins together shares a lock, because Linux searches all locks of a file for each call.
        byte = Work(kind, view, round(time.monotonic(), 1)).byte
        counts = self._counts
        with self._mutex:
            counts[byte] += 1
            try:
                self._locks = self._locks or _Locks(run_path)
                self._locks.lock(byte)
            except OSError:
                self._remove(counts, byte)
                raise
        return partial(self._remove, counts, byte)

    def _remove(self, counts: Counter[int], byte: int) -> None:
        with self._mutex:
            if counts is not self._counts:  # the work is that of the parent process
                return
            counts[byte] -= 1
            if counts[byte]:
                return
            del counts[byte]
            locks = self._locks
            if locks is not None and counts:
                locks.unlock(byte)
            elif locks is not None:
                self._locks = None
                locks.close()

    def forget(self) -> None:
        """Leave the locks to the parent. Call this in a forked child."""
        if self._locks is not None:
            self._locks.close_without_unlocking()
        self._locks = None
        self._counts = Counter()
        self._mutex = threading.RLock()


class Gate(_Locks):
    """The side of the supervisor. It holds requests back until `close`."""

    def announce(self) -> None:
        """Let new requests tell their views. They need to resolve their URLs for that, so they normally do not."""
        self.lock(_ANNOUNCEMENT)

    def hold_back(self, kind: Kind) -> None:
        self.lock(_GATES + kind)

    def hold_back_view(self, view: int) -> None:
        self.lock(_VIEW_GATES + view)

    def let_view_through(self, view: int) -> None:
        self.unlock(_VIEW_GATES + view)

    def let_through(self, kind: Kind) -> None:
        self.unlock(_GATES + kind)

    def has_running(self, kind: Kind) -> bool:
        first = Work(kind, view=0, start=0.0).byte
        return self._has_without_view(kind) or self._is_locked_by_others(first, _BYTES_PER_KIND)

    def list_running(self) -> list[Work]:
        """Return the running work. Equal work, such as all pages without a view, appears once.

        Work takes the lock of its successor before it releases its own, and that lock is on a later byte. So this
        search, in ascending order, finds one of the two.
        """
        found = [Work(kind) for kind in Kind if self._has_without_view(kind)]
        ranges = [(_WORK, _WORK + len(Kind) * _BYTES_PER_KIND)]
        while ranges:
            first, end = ranges.pop()
            byte = self._find_lock(first, end - first) if first < end else None
            if byte is not None:
                found.append(Work.from_byte(byte))
                ranges += [(byte + 1, end), (first, byte)]
        return found

    def _has_without_view(self, kind: Kind) -> bool:
        return kind < _GATES and self._is_locked_by_others(kind)


def has_running(run_path: Path, *kinds: Kind) -> bool:
    """Return True if work of one of these kinds is running on this machine."""
    # A cleaner of old files may have removed the file.
    with suppress(FileNotFoundError), closing(Gate(run_path)) as gate:
        return any(map(gate.has_running, kinds))
    return False


def create_file(run_path: Path) -> None:
    """Create the file, readable for all users who can enter RUN_PATH."""
    path = run_path / NAME
    path.touch()
    path.chmod(0o644)
