"""Reads files whose chunks are rows, and keeps the next chunks of each open file in memory.

All files share one limit, and the one that has waited longest loses its chunks first. So fast downloads read each chunk
once, and slow ones need little memory. Nothing here takes a lock, because the garbage collector also closes files.
"""

import errno
import io
import math
import os

Chunks = list[tuple[int, bytes]]  # the start and the content of each

MEGABYTE = 1 << 20
BLOCK_SIZE = 1 << 17  # bytes that each download keeps in memory
NOT_ON_DISK = (
    "DatabaseStorage keeps files in the database, not on the disk. Read them with open(). If a program needs a real "
    "file, copy the content into a tempfile.NamedTemporaryFile."
)
_MAX_KEPT = 24  # megabytes
_MAX_PER_QUERY = 4  # megabytes

_kept: dict[object, Chunks] = {}  # by file, the most recent last


class ChunkReader(io.RawIOBase):
    """A file that is open for reading. A subclass provides its chunks in `_fetch`."""

    def __init__(self, name: str, size: int) -> None:
        self._name = name
        self._size = size
        self._position = 0
        self._key = object()  # a reference to `self` would prevent garbage collection of an unclosed file

    def close(self) -> None:
        _kept.pop(self._key, None)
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
        position = self._position
        kept = _kept.pop(self._key, [])  # the last one that was read, and those after it
        chunks = [(start, content) for start, content in kept if position < start + len(content)]
        if not chunks or position < chunks[0][0]:
            chunks = self._fetch(position, is_sequential=bool(kept) and _end_of(kept) == position)
        _keep(self._key, chunks)
        return chunks[0]

    def _fetch(self, position: int, *, is_sequential: bool) -> Chunks:
        """Return the chunk at `position`, and any further ones. A sequential read continues after the kept chunks."""
        raise NotImplementedError


def megabytes_per_query() -> int:
    """Return a file's share of the limit, so that many downloads do not displace each other's chunks."""
    return max(1, min(_MAX_PER_QUERY, _MAX_KEPT // (len(_kept) + 1)))


def _keep(key: object, chunks: Chunks) -> None:
    """Keep a file's chunks, and drop those of other files that no longer fit."""
    _kept[key] = chunks
    megabytes = 0
    for other, kept in reversed(_kept.copy().items()):
        start, _ = kept[0]
        megabytes += math.ceil((_end_of(kept) - start) / MEGABYTE)  # rounding up also limits the number of small files
        if megabytes > _MAX_KEPT:
            _kept.pop(other, None)


def _end_of(chunks: Chunks) -> int:
    start, content = chunks[-1]
    return start + len(content)
