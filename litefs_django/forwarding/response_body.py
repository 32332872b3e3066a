"""Reads the body of the primary's response, in a thread or in an event loop."""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing, suppress
from http.client import HTTPException, IncompleteRead, LineTooLong

from litefs_django._litefs.replication.connection import wait_until_readable
from litefs_django.forwarding.body import CHUNK_SIZE
from litefs_django.forwarding.http_response import Response, is_readable, wait_for_primary
from litefs_django.forwarding.transport import MAX_LINE_LENGTH, ConnectionLost, OutgoingRequest

_SIZE_LINE = re.compile(rb"([0-9a-fA-F]+)[ \t]*(;.*)?")


class ResponseBody(Iterator[bytes]):
    """Streams the body, and then gives up its connection.

    `release` is called once: with True if the whole body was read, and with False after close(). A broken body raises
    OSError or HTTPException.
    """

    def __init__(self, sock: socket.socket, response: Response, release: Callable[[bool], None]) -> None:
        self._sock = sock
        self._file = response.fp
        self._release = release
        self._decoder = _Chunked() if response.chunked else _Plain(response.length)
        self._is_released = False
        self._lock = threading.Lock()

    def __next__(self) -> bytes:
        while not self._is_released:
            if part := self._read():
                return part
        raise StopIteration

    async def stream(self) -> AsyncIterator[bytes]:
        """Yield the body in an event loop. A read may wait for hours, so it must not occupy a thread."""
        with closing(self):
            self._sock.setblocking(False)
            while not self._is_released:
                part = self._read()
                if part is None:
                    await wait_until_readable(self._sock)
                    continue
                if part:
                    yield part
                await asyncio.sleep(0)  # a quick primary and a quick visitor would block the loop

    def receive_all(self, outgoing: OutgoingRequest) -> list[bytes]:
        """Return the whole body, within the same limits as for the head. Raise ConnectionLost."""
        parts = []
        try:
            with closing(self):
                while not self._is_released:
                    self._sock.setblocking(False)
                    part = self._read()
                    if part is None:
                        wait_for_primary(self._sock, outgoing, self._wait_for_data)
                    elif part:
                        parts.append(part)
        except (OSError, HTTPException) as error:
            raise ConnectionLost(f"its response has broken off ({error!r})") from error
        return parts

    def _wait_for_data(self) -> None:
        """Wait for the socket's timeout without a read: Python refuses to read from a file that has timed out."""
        if not is_readable(self._sock, self._sock.gettimeout() or 0):
            raise TimeoutError("timed out")

    def _read(self) -> bytes | None:
        """Receive once, and return the part of the body in it. Return None if a non-blocking socket has no data."""
        try:
            part = b"" if self._decoder.is_complete else self._decoder.feed(self._receive())
        except (BlockingIOError, ssl.SSLWantReadError):
            return None
        except BaseException:
            self.close()
            raise
        if self._decoder.is_complete and self._claim():
            self._release(True)
        return part

    def _receive(self) -> bytes:
        # The buffer has what came with the head. Only the socket distinguishes the end from "no data yet".
        return self._file.read1(CHUNK_SIZE) or self._sock.recv(CHUNK_SIZE)

    def close(self) -> None:
        """Close the connection. Thread-safe: it ends a read in another thread."""
        if self._claim():
            with suppress(OSError):  # the connection is already closed
                self._sock.shutdown(socket.SHUT_RDWR)
            self._release(False)

    def _claim(self) -> bool:
        """Return True only once, so that no thread closes a connection that is back in the pool."""
        with self._lock:
            is_first = not self._is_released
            self._is_released = True
        return is_first


class _Plain:
    """Finds the end of a body of this length. Without a length, the body ends with the connection."""

    def __init__(self, length: int | None) -> None:
        self._left = length
        self.is_complete = length == 0

    def feed(self, data: bytes) -> bytes:
        """Return the part of the body in `data`, which is empty at the end of the connection."""
        if self._left is None:
            self.is_complete = not data
            return data
        if not data:
            raise IncompleteRead(b"", self._left)
        part = data[: self._left]
        self._left -= len(part)
        self.is_complete = self._left == 0
        return part


class _Chunked:
    """Decodes chunks (RFC 9112, 7.1). http.client's decoder cannot continue after a read that would block."""

    def __init__(self) -> None:
        self.is_complete = False
        self._buffer = bytearray()
        self._left = 0  # bytes of the current chunk
        self._on_line: Callable[[bytes], None] = self._begin_chunk

    def feed(self, data: bytes) -> bytes:
        """Return the part of the body in `data`, which is empty at the end of the connection."""
        if not data:
            raise IncompleteRead(b"")
        self._buffer += data
        parts = []
        while self._buffer and not self.is_complete:
            if self._left:
                parts.append(self._take(self._left))
                self._left -= len(parts[-1])
            elif length := self._buffer.find(b"\n") + 1:
                self._on_line(bytes(self._take(length).strip()))
            elif len(self._buffer) > MAX_LINE_LENGTH:
                raise LineTooLong("chunk size")
            else:
                break
        return b"".join(parts)

    def _take(self, length: int) -> bytearray:
        taken = self._buffer[:length]
        del self._buffer[:length]
        return taken

    def _begin_chunk(self, line: bytes) -> None:
        size = _SIZE_LINE.fullmatch(line)
        if size is None:
            raise HTTPException("invalid chunk size")
        self._left = int(size[1], 16)
        self._on_line = self._end_chunk if self._left else self._skip_trailer

    def _end_chunk(self, line: bytes) -> None:
        if line:
            raise HTTPException("a chunk is longer than its size")
        self._on_line = self._begin_chunk

    def _skip_trailer(self, line: bytes) -> None:
        self.is_complete = not line
