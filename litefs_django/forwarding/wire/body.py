"""Request bodies. A node receives the whole body before it forwards a request."""

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import IO, Any

from litefs_django.forwarding import error_pages
from litefs_django.forwarding.error_pages import Abort
from litefs_django.forwarding.wire.upload import Upload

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


def store(chunks: Iterator[bytes], check_size: Callable[[int], None]) -> tuple[IO[bytes], int]:
    """Receive a body, and return its file and its length. There is no time limit. Raise Abort like an Upload."""
    upload = Upload(check_size)
    try:
        for chunk in chunks:
            upload.write(chunk)
        return upload.finish(), upload.size
    except BaseException:
        upload.close()
        raise


def read_length(stream: IO[bytes], length: int) -> Iterator[bytes]:
    """Yield a body of this length. Raise Abort if the client disconnects before its end."""
    while length > 0:
        try:
            chunk = stream.read(min(length, CHUNK_SIZE))
        except OSError, EOFError:
            chunk = b""
        if not chunk:
            raise Abort(error_pages.INCOMPLETE)
        length -= len(chunk)
        yield chunk


def read_to_end(stream: IO[bytes]) -> Iterator[bytes]:
    """Yield a body of unknown length. Raise Abort like `read_length`."""
    while True:
        try:
            chunk = stream.read(CHUNK_SIZE)
        except Exception as error:  # gunicorn has its own exceptions for malformed chunks
            raise Abort(error_pages.INCOMPLETE) from error
        if not chunk:
            return
        yield chunk
