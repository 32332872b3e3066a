"""Stores a request's body while it arrives. On a full disk, a slow body gives up its space for a quicker one.

An unfinished body is a file in FILE_UPLOAD_TEMP_DIR, where all processes of the machine can find it:

    litefs-body-k3j2h1g0.86400123456789

The number is the time.monotonic_ns() at which the body completed its last megabyte. The name is removed exactly once:
by the owner when the body is complete, or by another request, which then empties the file. So a complete body is never
dropped, and a dropped one never reaches a view.
"""

import errno
import fcntl
import io
import os
import shutil
import stat
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from typing import IO, NamedTuple

from django.conf import settings

from litefs_django.forwarding import error_pages
from litefs_django.forwarding.error_pages import Abort

_IN_MEMORY = 128 << 10  # bytes of the largest body without a file
_STEP = 1 << 20  # bytes between two checks of the free space
_SLOW = 1_000_000_000  # nanoseconds for a step, above which a body is slow
_RESERVE = 100 << 20  # bytes that stay free
_PREFIX = "litefs-body-"


def _directory() -> str:
    return str(settings.FILE_UPLOAD_TEMP_DIR or tempfile.gettempdir())


def missing_space(size: int, reserve: int) -> int:
    """Return the bytes that are missing for a temporary file, or 0. `reserve` stays free, up to a tenth of the disk."""
    total, _, free = shutil.disk_usage(_directory())
    return max(0, size + min(reserve, total // 10) - free)


class Upload:
    """The body of a request. Call `write` for each part, then `finish`, and `close` in any case.

    The methods raise Abort if the disk is full, or if the body was dropped. So does `check_size`, for a large body.
    """

    def __init__(self, check_size: Callable[[int], None]) -> None:
        self.file: IO[bytes] = io.BytesIO()
        self.size = 0
        self.began = time.monotonic()
        self._check_size = check_size
        self._path: str | None = None  # while the body is on the disk, and unfinished
        self._last_step = time.monotonic_ns()

    def expect(self, length: int) -> None:
        """Check that the announced length can fit. Drop nothing yet: an announcement costs a stranger nothing."""
        self._check_size(length)
        if length > _IN_MEMORY:
            # Django's upload handler makes a second copy.
            _choose_slow_bodies(2 * length, time.monotonic_ns() - _SLOW)

    def write(self, data: bytes) -> None:
        total = self.size + len(data)
        self._check_size(total)
        try:
            if self._path is None and total > _IN_MEMORY:
                self._make_room(len(data))
                self._move_to_disk()
            elif self._path is not None and total // _STEP != self.size // _STEP:
                self._take_step(self._path, len(data))
            self.file.write(data)
            self.file.flush()
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            raise Abort(error_pages.DISK_FULL) from error
        self.size = total
        if self._path is not None and os.fstat(self.file.fileno()).st_nlink == 0:
            raise Abort(error_pages.TOO_SLOW)

    def finish(self) -> IO[bytes]:
        """Return the whole body, at its beginning."""
        if self._path is not None:
            try:
                os.unlink(self._path)
            except FileNotFoundError:
                raise Abort(error_pages.TOO_SLOW) from None
            self._path = None
        self.file.seek(0)
        return self.file

    def close(self) -> None:
        if self._path is not None:
            with suppress(FileNotFoundError):  # the body was dropped
                os.unlink(self._path)
            self._path = None
        with suppress(OSError):  # on a full disk, it tries the failed write again
            self.file.close()

    def _move_to_disk(self) -> None:
        self.file.seek(0)
        beginning = self.file.read()
        self._last_step = time.monotonic_ns()
        descriptor, self._path = tempfile.mkstemp(f".{self._last_step}", _PREFIX, _directory())
        self.file = os.fdopen(descriptor, "r+b")
        fcntl.flock(descriptor, fcntl.LOCK_EX)  # for `remove_abandoned`
        self.file.write(beginning)

    def _take_step(self, path: str, size: int) -> None:
        """Publish the progress, and make room for `size` more bytes. A dropped body must not drop others."""
        now = time.monotonic_ns()
        new_path = f"{path.rpartition('.')[0]}.{now}"
        try:
            os.rename(path, new_path)
        except FileNotFoundError:
            raise Abort(error_pages.TOO_SLOW) from None
        self._path = new_path
        self._make_room(size)
        self._last_step = now

    def _make_room(self, size: int) -> None:
        # A body is slower than this one if it has taken no step during this one's whole step.
        before = min(self._last_step, time.monotonic_ns() - _SLOW)
        second_copy = self.size + size
        for body in _choose_slow_bodies(size + second_copy, before):
            _drop(body.path)


class _Unfinished(NamedTuple):
    path: str
    size: int
    last_step: int


def _unfinished_bodies() -> list[_Unfinished]:
    """Return those of all processes of this user."""
    found = []
    # The directory may be missing, or allow only the creation of files.
    with suppress(OSError), os.scandir(_directory()) as entries:
        for entry in entries:
            _, _, last_step = entry.name.rpartition(".")
            if not entry.name.startswith(_PREFIX) or not last_step.isdecimal():
                continue
            try:
                status = entry.stat(follow_symlinks=False)
            except FileNotFoundError:  # it has taken a step, or has ended
                continue
            # Other users can create files in /tmp, and links to ours.
            if stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid() and status.st_nlink == 1:
                found.append(_Unfinished(entry.path, status.st_size, int(last_step)))
    return found


def _choose_slow_bodies(size: int, before: int) -> list[_Unfinished]:
    """Return the bodies to drop for `size` bytes, of those without a step since `before`. Raise Abort if too few."""
    missing = missing_space(size, _RESERVE)
    if not missing:
        return []
    now = time.monotonic_ns()
    slow = [body for body in _unfinished_bodies() if body.last_step < before]
    # Large bodies that have long stalled go first, so that a real upload on a slow line goes last.
    slow.sort(key=lambda body: body.size * (now - body.last_step), reverse=True)
    chosen = []
    for body in slow:
        chosen.append(body)
        missing -= body.size
        if missing <= 0:
            return chosen
    raise Abort(error_pages.DISK_FULL)


def _drop(path: str) -> None:
    """Free the space of a body, unless it has just taken a step or ended. Its owner keeps the file open."""
    with suppress(FileNotFoundError), open(path, "r+b") as file:
        os.unlink(path)
        file.truncate(0)


def remove_abandoned() -> None:
    """Remove the bodies of processes that were killed."""
    for body in _unfinished_bodies():
        # An empty file may be so new that its owner has not locked it yet.
        if body.size:
            # The owner is alive, or the directory is read-only.
            with suppress(OSError), open(body.path, "rb") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                os.unlink(body.path)
