"""Request bodies. A node receives the whole body before it forwards a request."""

from __future__ import annotations

import errno
import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from tempfile import SpooledTemporaryFile
from typing import IO, Any

from django.conf import settings

from litefs_django.forwarding import error_pages
from litefs_django.forwarding.error_pages import Abort

# Bytes to read and write at a time.
CHUNK_SIZE = 1 << 18


@dataclass(frozen=True, slots=True)
class Body:
    """A whole request body, in memory or in a temporary file. `digest` is its SHA-256."""

    file: IO[bytes]
    length: int
    digest: str

    @classmethod
    def read_from(cls, file: IO[bytes], length: int) -> Body:
        """Return the body that `file` contains. The file is at its beginning before and after the call."""
        digest = hashlib.file_digest(file, "sha256").hexdigest()  # type: ignore[call-overload]
        file.seek(0)
        return cls(file, length, digest)

    def chunks(self) -> Iterator[bytes]:
        self.file.seek(0)
        while chunk := self.file.read(CHUNK_SIZE):
            yield chunk


class UnclosedFile:
    """A file that a request cannot close, because another request may read it again."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def close(self) -> None:
        pass


def store(chunks: Iterator[bytes]) -> IO[bytes]:
    """Receive a body, as Django does under ASGI. There is no time limit. Raise Abort if the disk is full."""
    # With a limit of 0, the file would stay in memory at any size.
    limit = max(settings.FILE_UPLOAD_MAX_MEMORY_SIZE, 1)
    # OriginalRequest.close() closes the file.
    file = SpooledTemporaryFile(limit, dir=settings.FILE_UPLOAD_TEMP_DIR)  # noqa: SIM115
    try:
        for chunk in chunks:
            file.write(chunk)
    except BaseException as error:
        file.close()
        if isinstance(error, OSError) and error.errno == errno.ENOSPC:
            raise Abort(error_pages.DISK_FULL) from error
        raise
    return file


def read_length(stream: IO[bytes], length: int) -> Iterator[bytes]:
    """Yield a body of this length. Raise Abort if the client disconnects before its end."""
    while length > 0:
        try:
            chunk = stream.read(min(length, CHUNK_SIZE))
        except (OSError, EOFError):
            chunk = b""
        if not chunk:
            raise Abort(error_pages.INCOMPLETE)
        length -= len(chunk)
        yield chunk


def read_to_end(stream: IO[bytes], max_length: int) -> Iterator[bytes]:
    """Yield a body of unknown length. Raise Abort like `read_length`, or if the body is longer than `max_length`."""
    while True:
        try:
            chunk = stream.read(CHUNK_SIZE)
        except Exception as error:  # gunicorn has its own exceptions for malformed chunks
            raise Abort(error_pages.INCOMPLETE) from error
        if not chunk:
            return
        max_length -= len(chunk)
        if max_length < 0:
            raise Abort(error_pages.TOO_LARGE)
        yield chunk
