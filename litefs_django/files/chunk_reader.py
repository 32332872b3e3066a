"""The base of the files that are read from rows."""

from __future__ import annotations

import errno
import io
import os

from litefs_django.files import read_ahead

BLOCK_SIZE = 1 << 17  # bytes that each download keeps in memory
NOT_ON_DISK = (
    "DatabaseStorage keeps files in the database, not on the disk. Read them with open(). If a program needs a real "
    "file, copy the content into a tempfile.NamedTemporaryFile."
)


class ChunkReader(io.RawIOBase):
    """Reads a file whose chunks are rows. A subclass finds them, and keeps them in `read_ahead`."""

    def __init__(self, name: str, size: int) -> None:
        self._name = name
        self._size = size
        self._position = 0
        self._key = object()  # a reference to `self` would prevent garbage collection of an unclosed file

    def close(self) -> None:
        read_ahead.take(self._key)
        super().close()

    def readable(self) -> bool:
        return True

    def fileno(self) -> int:
        raise io.UnsupportedOperation(f"{self._name} has no file descriptor. {NOT_ON_DISK}")

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        origin = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._size}[whence]
        if origin + offset < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._position = origin + offset
        return self._position

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        if self._position >= self._size:
            return 0
        start, content = self._current_chunk()
        data = memoryview(content)[self._position - start :][: len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

    def _current_chunk(self) -> tuple[int, bytes]:
        """Return the start and the content of the chunk at the current position."""
        raise NotImplementedError
