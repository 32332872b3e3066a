"""The requests whose views run on this machine. A planned change of primary holds new ones back, and waits for these.

A view that the change interrupts can neither go on nor start again, and may have charged a card. So both sides lock
bytes of one file in RUN_PATH, and Linux releases the locks of a process that dies:

    byte KIND          a shared lock of each request of that Kind
    byte _GATES + KIND  a shared lock of the supervisor, while no request of that Kind may start

Each side takes its own lock before it looks for the other's, so at least one of them sees the other.
"""

from __future__ import annotations

import fcntl
import os
import struct
from contextlib import closing, suppress
from enum import IntEnum
from pathlib import Path

NAME = "unfinished_requests"

_GATES = 8
# F_OFD_GETLK and F_OFD_SETLK, which conda-forge's Python lacks. Such a lock belongs to a descriptor, not to a process.
_GET_LOCK = 36
_SET_LOCK = 37
_FLOCK = struct.Struct("hhqqi4x")  # type, whence, start, length, pid


class Kind(IntEnum):
    """The kinds of running requests. A request can be of several."""

    PAGE = 0  # it probably only reads, and may never end
    WRITE = 1  # it needs the role until its end
    PARTLY_SAVED = 2  # it has committed, and may have more to commit, such as its session
    TASK = 3  # no request, but a task of a worker (unfinished_tasks.py)
    JOB = 4  # a command under litefs_on_primary


class _Locks:
    """An open descriptor of the file, with its locks. Raise OSError if litefs_run has not created the file."""

    def __init__(self, run_path: Path) -> None:
        self._descriptor = os.open(f"{run_path}/{NAME}", os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)

    def _lock(self, byte: int) -> None:
        fcntl.fcntl(self._descriptor, _SET_LOCK, _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, byte, 1, 0))

    def _unlock(self, byte: int) -> None:
        fcntl.fcntl(self._descriptor, _SET_LOCK, _FLOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, byte, 1, 0))

    def _is_locked_by_others(self, byte: int) -> bool:
        found = fcntl.fcntl(self._descriptor, _GET_LOCK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, byte, 1, 0))
        kind: int = _FLOCK.unpack(found)[0]
        return kind != fcntl.F_UNLCK

    def close(self) -> None:
        # Closing is not enough: a process that the view has forked has the descriptor, too.
        fcntl.fcntl(self._descriptor, _SET_LOCK, _FLOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, 0, 0, 0))
        os.close(self._descriptor)


class RunningRequest(_Locks):
    """The side of a request. It counts until `close`."""

    def count_as(self, kind: Kind) -> None:
        self._lock(kind)

    def is_held_back(self, kind: Kind) -> bool:
        """Return True if the view must not start now. Call `count_as` first."""
        return self._is_locked_by_others(_GATES + kind)


class Gate(_Locks):
    """The side of the supervisor. It holds requests back until `close`."""

    def hold_back(self, kind: Kind) -> None:
        self._lock(_GATES + kind)

    def let_through(self, kind: Kind) -> None:
        self._unlock(_GATES + kind)

    def has_running(self, kind: Kind) -> bool:
        return self._is_locked_by_others(kind)


def has_running(run_path: Path, kind: Kind) -> bool:
    """Return True if a request of this kind is running on this machine."""
    # A cleaner of old files may have removed the file.
    with suppress(FileNotFoundError), closing(Gate(run_path)) as gate:
        return gate.has_running(kind)
    return False


def create_file(run_path: Path) -> None:
    """Create the file, readable for all users who can enter RUN_PATH."""
    path = run_path / NAME
    path.touch()
    path.chmod(0o644)
