"""Keeps responses, in memory or on the disk, while a slow visitor receives them."""

import os
import tempfile
import threading
from collections import deque
from typing import IO

from django.conf import settings

from litefs_django.forwarding.wire.upload import missing_space

BLOCK = 128 << 10  # bytes that each response may have in memory
_SHARED_MEMORY = 32 << 20  # bytes for all responses of the process together
_MAX_FILE = 256 << 20  # bytes of a response on the disk
_CHECK_EVERY = 1 << 20  # bytes between two checks of the free space
_RESERVE_FOR_RESPONSES = 1 << 30  # bytes that stay free


def _is_time_to_check(position: int, size: int) -> bool:
    """Return True at the start of a file, and then once for each megabyte."""
    if position == 0:
        return True
    return position // _CHECK_EVERY != (position + size) // _CHECK_EVERY


class ResponseBuffer:
    """The `size` bytes of a response that the visitor has not received yet. Not thread-safe.

    The first ones are in memory, and the others in a file that is used as a ring. A response that `is_file` can be read
    at any pace, so it gets only a block of memory.
    """

    _in_memory_of_all = 0
    _lock = threading.Lock()

    def __init__(self, *, is_file: bool = False) -> None:
        self.size = 0
        self.is_file = is_file
        self._parts: deque[bytes | memoryview] = deque()
        self._in_memory = 0
        self._file: IO[bytes] | None = None
        self._start = 0  # in the file

    def write(self, data: bytes | memoryview) -> bytes | memoryview:
        """Return the end of `data` that does not fit yet. An empty buffer always takes a part."""
        # Memory is read first, so it can only take more while the file is empty.
        if self._in_memory == self.size:
            shared = 0 if self.is_file else _SHARED_MEMORY - ResponseBuffer._in_memory_of_all
            if len(data) <= max(BLOCK - self.size, shared):
                self._keep(data)
                return b""
        rest = memoryview(data)
        if not self.is_file:
            stored = self._store(rest)
            rest = rest[stored:]
        if not self.size:
            self._keep(bytes(rest[:BLOCK]))
            rest = rest[BLOCK:]
        return rest

    def read(self) -> bytes:
        """Remove and return the next bytes, about a block."""
        if self._parts:
            data = self._take_parts()
            self._count(-len(data))
            return data
        if self._file is None:
            return b""
        length = min(BLOCK, self.size, _MAX_FILE - self._start)
        data = os.pread(self._file.fileno(), length, self._start)
        self.size -= len(data)
        self._start = (self._start + len(data)) % _MAX_FILE if self.size else 0
        return data

    def close(self) -> None:
        self._count(-self._in_memory)
        self._parts.clear()
        if self._file is not None:
            self._file.close()
        self._file = None
        self.size = 0

    def _keep(self, data: bytes | memoryview) -> None:
        if data:
            self._parts.append(data)
            self._count(len(data))

    def _take_parts(self) -> bytes:
        """Remove and return up to a block from the memory."""
        taken = []
        room = BLOCK
        while self._parts and room:
            part = self._parts.popleft()
            if len(part) > room:
                self._parts.appendleft(memoryview(part)[room:])
            taken.append(part[:room])
            room -= len(taken[-1])
        return b"".join(taken)

    def _count(self, change: int) -> None:
        self.size += change
        self._in_memory += change
        with self._lock:
            ResponseBuffer._in_memory_of_all += change

    def _store(self, data: memoryview) -> int:
        """Append to the file, and return the number of bytes that fit."""
        stored = self.size - self._in_memory
        end = (self._start + stored) % _MAX_FILE
        data = data[: min(_MAX_FILE - stored, _MAX_FILE - end)]
        try:
            if _is_time_to_check(end, len(data)) and missing_space(len(data), _RESERVE_FOR_RESPONSES):
                return 0
            if self._file is None:
                self._file = tempfile.TemporaryFile(buffering=0, dir=settings.FILE_UPLOAD_TEMP_DIR)  # noqa: SIM115
            written = os.pwrite(self._file.fileno(), data, end)
        except OSError:  # the application then waits for the visitor
            return 0
        self.size += written
        return written
