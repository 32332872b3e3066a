"""Linux's system calls and constants that Python lacks if it was built for an older Linux, as uv's is."""

import ctypes
import errno
import os
import signal
from contextlib import suppress
from functools import cache
from pathlib import Path

# For fcntl(). Such a lock belongs to a descriptor, not to a process.
F_OFD_GETLK = 36
F_OFD_SETLK = 37
_MFD_CLOEXEC = 1
_AT_FDCWD = -100
_RENAME_EXCHANGE = 2
_MNT_FORCE = 1
_MNT_DETACH = 2
_UMOUNT_NOFOLLOW = 8
_MS_RESTRICTED = 0xF  # MS_RDONLY, MS_NOSUID, MS_NODEV and MS_NOEXEC
_MS_REMOUNT = 0x20
_MS_BIND = 0x1000
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_IN_CHANGES = 0xFC8  # IN_CLOSE_WRITE, IN_MOVE, IN_CREATE, IN_DELETE, IN_DELETE_SELF and IN_MOVE_SELF
# These numbers are the same on all architectures.
_PIDFD_SEND_SIGNAL = 424
_PIDFD_OPEN = 434
_CLOSE_RANGE = 436
_CLOSE_RANGE_UNSHARE = 2


@cache
def _load_libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def create_memory_file(name: str) -> int:
    """Return the descriptor of a new file in memory. Raise OSError."""
    return _checked(_load_libc().memfd_create(name.encode(), _MFD_CLOEXEC))


def exchange_files(one: Path, other: Path) -> None:
    """Swap two files atomically. Raise OSError, also if the file system or the C library cannot do that."""
    libc = _load_libc()
    if not hasattr(libc, "renameat2"):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    _checked(libc.renameat2(_AT_FDCWD, os.fsencode(one), _AT_FDCWD, os.fsencode(other), _RENAME_EXCHANGE))


def unmount_by_force(path: Path) -> None:
    """Do what `umount --force --lazy` does. Raise OSError."""
    _checked(_load_libc().umount2(os.fsencode(path), _MNT_FORCE | _MNT_DETACH | _UMOUNT_NOFOLLOW))


def unmount_lazily(path: Path) -> None:
    """Do what `umount --lazy` does. Raise OSError."""
    _checked(_load_libc().umount2(os.fsencode(path), _MNT_DETACH | _UMOUNT_NOFOLLOW))


def bind_read_only(path: Path) -> None:
    """Mount a directory on itself, with the options ro, nosuid, nodev and noexec. Raise OSError."""
    name = os.fsencode(path)
    for flags in (_MS_BIND, _MS_BIND | _MS_REMOUNT | _MS_RESTRICTED):  # a new bind mount ignores its options
        _checked(_load_libc().mount(name, name, None, ctypes.c_ulong(flags), None))


def open_inotify() -> int:
    """Return a descriptor that becomes readable when a watched directory changes. Raise OSError."""
    return _checked(_load_libc().inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC))


def watch_directory(inotify: int, path: Path) -> None:
    """Report files that are created, written, renamed or removed there. May be repeated. Raise OSError."""
    _checked(_load_libc().inotify_add_watch(inotify, os.fsencode(path), _IN_CHANGES))


def open_process(pid: int) -> int:
    """Return a descriptor of this process, which is closed in child processes. Raise OSError."""
    return _system_call(_PIDFD_OPEN, pid, 0)


def send_signal(process: int, number: signal.Signals) -> None:
    """Send a signal to the process with this descriptor. Raise OSError."""
    _system_call(_PIDFD_SEND_SIGNAL, process, number, 0, 0)


def unshare_descriptors() -> None:
    """Give this thread its own table of file descriptors, with only the standard streams. Raise OSError."""
    _system_call(_CLOSE_RANGE, 3, -1, _CLOSE_RANGE_UNSHARE)


def limit_free_memory() -> None:
    """Keep glibc from holding freed buffers for each thread, which doubles the memory (mallopt(3))."""
    with suppress(AttributeError):  # another C library
        mallopt = _load_libc().mallopt
        mallopt(_M_ARENA_MAX, 1)
        mallopt(_M_MMAP_THRESHOLD, 1 << 20)


def _system_call(number: int, *arguments: int) -> int:
    libc = _load_libc()
    return _checked(libc.syscall(*(ctypes.c_long(value) for value in (number, *arguments))))


def _checked(result: int) -> int:
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return result
