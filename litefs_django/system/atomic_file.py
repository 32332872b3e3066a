"""Write files atomically."""

import errno
import fcntl
import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import Self

from litefs_django.system.paths import exists
from litefs_django.system.system_calls import F_OFD_SETLK, exchange_files

# struct flock: a write lock of the first byte. SQLite locks bytes from 1 GiB on (its "pending byte").
_FIRST_BYTE = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 1, 0)
# Bytes that `reserve_space` reserves.
RESERVED_SIZE = 16 << 10
_SUFFIX = ".litefs_part"


class AtomicFile:
    """A temporary file `path` beside `target`, with mode 0600. `put` renames it; otherwise the block removes it.

    If a process is killed, the next one reuses its file. Entering the block raises OSError if the file cannot be
    created, another process is using it, or it belongs to another user or has a second name.
    """

    def __init__(self, target: Path) -> None:
        self.target = target
        self.path = target.with_name(f".{target.name}{_SUFFIX}")
        self._descriptor = -1

    def __enter__(self) -> Self:
        while self._descriptor < 0:
            descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
            try:
                self._lock(descriptor)
                if not _is_at(descriptor, self.path):
                    # The process that held the lock has renamed the file.
                    os.close(descriptor)
                    continue
                self._check_owner(os.fstat(descriptor))
                os.ftruncate(descriptor, 0)
            except BaseException:
                os.close(descriptor)
                raise
            self._descriptor = descriptor
        return self

    def _lock(self, descriptor: int) -> None:
        try:
            # SQLite drops the process's POSIX locks when it closes the file, but not OFD locks.
            fcntl.fcntl(descriptor, F_OFD_SETLK, _FIRST_BYTE)
        except (BlockingIOError, PermissionError) as error:
            raise OSError(error.errno, "another process is writing it", str(self.target)) from error

    def _check_owner(self, status: os.stat_result) -> None:
        """Raise OSError for a file that another user may have planted, as in /tmp, to read what is written."""
        if status.st_uid != os.geteuid() or status.st_nlink != 1:
            raise OSError(errno.EPERM, f"{self.path} may belong to another user: remove it", str(self.target))

    def put(self, target: Path) -> None:
        """Sync the file to disk and rename it to `target`, in the same directory."""
        os.fsync(self._descriptor)
        self.path.rename(target)
        sync(target.parent)

    def __exit__(self, *error: object) -> None:
        if _is_at(self._descriptor, self.path):
            self.path.unlink()
        os.close(self._descriptor)
        self._descriptor = -1


def is_temporary(name: str) -> bool:
    """Return True for the name of an AtomicFile's temporary file, which a killed process may have left."""
    return name.endswith(_SUFFIX)


def write_atomically(path: Path, text: str) -> None:
    """Replace the file, with mode 0600, and sync it to disk. Raise OSError if this fails.

    After `reserve_space`, the text is padded with spaces, and the write also works on a full disk.
    """
    data = text.encode()
    has_spare = exists(_spare_of(path))
    try:
        # Padded, because this file becomes the spare at the next write on a full disk.
        _replace(path, data.ljust(RESERVED_SIZE) if has_spare else data)
    except OSError as error:
        if not has_spare or error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        try:
            _replace_by_spare(path, data)
        except OSError as reason:
            message = f"{error.strerror}, and the reserved space cannot be used: {reason.strerror}"
            raise OSError(error.errno, message, str(path)) from reason


def reserve_space(path: Path) -> None:
    """Create a spare file for `write_atomically`, unless it exists or the disk is full already.

    Only for files that may end with spaces, as JSON does, and that have one writer.
    """
    with suppress(OSError):
        if not exists(_spare_of(path)):
            _replace(_spare_of(path), b" " * RESERVED_SIZE)


def _spare_of(path: Path) -> Path:
    return path.with_name(f".{path.name}.spare")


def _replace(path: Path, data: bytes) -> None:
    with AtomicFile(path) as part:
        part.path.write_bytes(data)
        part.put(path)


def _replace_by_spare(path: Path, data: bytes) -> None:
    """Overwrite the spare, and swap it with the file. This needs neither a block nor an inode."""
    spare = _spare_of(path)
    # A process may have ended right after a swap. On the disk, the spare would still be the file.
    sync(path.parent)
    with spare.open("r+b") as file:
        file.write(data.ljust(os.fstat(file.fileno()).st_size))
        file.flush()
        os.fsync(file.fileno())
    if exists(path):
        exchange_files(spare, path)
    else:
        spare.rename(path)
    sync(path.parent)


def sync(path: Path) -> None:
    """Sync a file or directory to disk. Raise OSError if this fails."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _is_at(descriptor: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), os.lstat(path))
    except FileNotFoundError:
        return False
