"""Reads a file from the database, one chunk at a time."""

from __future__ import annotations

import io
import os
from typing import Any, Self

from django.core.files.base import File

from litefs_django.files.models import MediaFile

CHUNK_SIZE = 1 << 20  # bytes


def open_file(file: MediaFile) -> io.BufferedReader:
    return io.BufferedReader(_RawReader(file), CHUNK_SIZE)


class StoredFile(File):  # type: ignore[type-arg]
    """An open file. After `close`, Django's own class would look for its name on the local disk."""

    def __init__(self, stored: MediaFile, mode: str) -> None:
        super().__init__(None, stored.name)
        self._stored = stored
        self.size = stored.size
        self.open(mode)

    def open(self, mode: str | None = None, **kwargs: Any) -> Self:  # type: ignore[override]
        """Read from the beginning. In text mode, the options are those of `io.TextIOWrapper`; UTF-8 is the default."""
        mode = mode or self.mode
        if mode not in ("rb", "r", "rt"):
            raise ValueError(f"{self.name!r} cannot be opened as {mode!r}, only for reading ('rb' or 'r').")
        if not self.closed and mode == self.mode and not kwargs:
            self.seek(0)
            return self
        self.mode, reader = mode, open_file(self._stored)
        self.file = reader if mode == "rb" else io.TextIOWrapper(reader, **{"encoding": "utf-8", **kwargs})
        return self


class _RawReader(io.RawIOBase):
    def __init__(self, file: MediaFile) -> None:
        self._file = file
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        origin = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._file.size}[whence]
        self._position = max(origin + offset, 0)
        return self._position

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        if self._position >= self._file.size:
            return 0
        chunk = self._file.chunks.filter(start__lte=self._position).order_by("-start").first()
        # Chunks are deleted one by one, so the query can return one that ends before this position.
        if chunk is None or chunk.start + len(chunk.content) <= self._position:
            raise FileNotFoundError(f"{self._file} was deleted while it was read.")
        data = memoryview(chunk.content)[self._position - chunk.start :][: len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)
