"""Finds and releases the locks that this process still holds after LiteFS has refused its request for them.

To overwrite the WAL from its beginning, a writer asks for all four locks of readers at once. If a reader has one of
them, LiteFS refuses, but keeps those before it locked (v0.5.14, db.go: TryLocks). SQLite never releases them. LiteFS
can then neither send a copy of the database nor follow another primary.
"""

import fcntl
import os
from contextlib import suppress
from pathlib import Path

from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.backends.sqlite3.writing.wal_index import LOCK
from litefs_django.system.system_calls import F_OFD_GETLK

_READ_LOCKS = range(124, 128)  # bytes of the -shm file

# The databases that this process has written to since it last had no stray lock, by path and st_dev.
_written: dict[tuple[Path, int], DatabaseFile] = {}


def note_write(file: DatabaseFile, device: int) -> None:
    """Call this after each write, also one that has failed."""
    _written[file.path, device] = file


def find(mount_path: Path) -> list[tuple[DatabaseFile, int]]:
    """Return the databases on which this process may have a stray lock, each with the mount's st_dev."""
    found = []
    for path, device in list(_written):
        if path.parent != mount_path:
            continue
        file = _written.pop((path, device))
        index = file.find_descriptor("-shm", device)
        if index is None:
            continue
        try:
            is_locked = _is_exclusive(index, _READ_LOCKS.start, len(_READ_LOCKS))
        except OSError:
            # LiteFS has stopped, or the last connection has closed. Both release all locks.
            continue
        if is_locked:
            # Check this database again next time, until it has no such lock.
            note_write(file, device)
            found.append((file, device))
    return found


def release(file: DatabaseFile, device: int) -> None:
    """Call this while no statement runs in this process. Between statements, SQLite has only shared read locks."""
    index = file.find_descriptor("-shm", device)
    if index is None:
        return
    for byte in _READ_LOCKS:
        with suppress(OSError):  # LiteFS has stopped
            if _is_exclusive(index, byte, 1):
                # This has no effect on the lock of another process.
                fcntl.lockf(index, fcntl.LOCK_UN, 1, byte)


def _is_exclusive(index: int, start: int, length: int) -> bool:
    """True if any process has an exclusive lock in this range. F_GETLK would ignore those of this process."""
    found = fcntl.fcntl(index, F_OFD_GETLK, LOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, start, length, 0))
    return bool(LOCK.unpack(found)[0] != fcntl.F_UNLCK)
