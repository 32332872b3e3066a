"""A test for files that works the same in all versions of Python."""

from __future__ import annotations

import errno
import os
from pathlib import Path


def exists(path: Path) -> bool:
    """Return False if there is no such file. Raise OSError if that is unknown, as on a failing disk or a dead mount.

    Since Python 3.14, Path.exists() returns False after any error.
    """
    try:
        os.stat(path)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            raise
        return False
    return True
