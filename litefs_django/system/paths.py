"""Checks of paths: whether a file exists, and whether a directory in a place like /tmp is private."""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def exists(path: Path) -> bool:
    """Return False if there is no such file. Raise OSError if that is unknown, as on a failing disk or a dead mount.

    Path.exists() returns False after any error.
    """
    try:
        os.stat(path)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            raise
        return False
    return True


@contextmanager
def private_directory(path: Path) -> Iterator[int]:
    """Create a directory with a known name in a place like /tmp, and yield a descriptor, for example for a lock.

    Raise OSError if another user has created it, or has access.
    """
    path.mkdir(mode=0o700, exist_ok=True)
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        status = os.fstat(descriptor)
        if status.st_uid != os.geteuid() or status.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
            raise PermissionError(errno.EACCES, "Another user has access", str(path))
        yield descriptor
    finally:
        os.close(descriptor)
