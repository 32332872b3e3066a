"""Reads the primary's response for http_client.py: the head in a thread, the body also in an event loop.

h11 decodes the body, but does not get the head. It rejects headers that a view can send through uWSGI, such as a name
with a space, a value with a form feed, or an invalid Content-Length.
"""

import asyncio
import io
import select
import socket
import ssl
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing, suppress
from http.client import HTTPException, HTTPMessage, HTTPResponse, LineTooLong, UnknownProtocol
from typing import Any

import h11

from litefs_django.cluster.replication.connection import wait_until_readable
from litefs_django.forwarding.wire import stream_watch
from litefs_django.forwarding.wire.body import CHUNK_SIZE
from litefs_django.forwarding.wire.headers import Headers, joined
from litefs_django.forwarding.wire.transport import ConnectionLost, OutgoingRequest

# Seconds between two calls of OutgoingRequest.should_give_up and is_canceled.
CHECK_INTERVAL = 0.1
# Seconds without "100 Continue", after which a health check may take its place.
_CONTINUE_TIME = 0.5
# Seconds without data, after which a stream can end. Data is a sign of life, whatever `should_end` finds.
_SILENT_AFTER = 1.0
# Limits for response headers. Servers set none for their applications.
MAX_LINE_LENGTH = 1 << 16
MAX_HEADERS = 2000

_VERSIONS = {"HTTP/1.0": 10, "HTTP/1.1": 11}
_CONTINUE = 100
_SWITCHING_PROTOCOLS = 101  # the only status below 200 that no other response follows
_WITHOUT_BODY = (_SWITCHING_PROTOCOLS, 204, 304)
_MIN_TIMEOUT = 0.001  # seconds; 0 would make the socket non-blocking


def is_readable(sock: socket.socket, timeout: float = 0.0) -> bool:
    """Return True if data or the end of the connection arrives within `timeout` seconds. Read nothing."""
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    return bool(poll.poll(1000 * timeout))


def wait_for_primary[T](sock: socket.socket, outgoing: OutgoingRequest, attempt: Callable[[], T]) -> T:
    """Repeat a read or write on `sock` while it times out, within the limits of the request. Raise OSError."""
    deadline = time.monotonic() + outgoing.timeout
    while True:
        timeout = min(CHECK_INTERVAL, deadline - time.monotonic())
        sock.settimeout(max(timeout, _MIN_TIMEOUT))
        try:
            return attempt()
        except TimeoutError:
            if outgoing.extension is not None:
                deadline += outgoing.extension(deadline - time.monotonic())
            if time.monotonic() >= deadline:
                raise
            if outgoing.should_give_up():
                raise TimeoutError("another node has become the primary") from None
            if outgoing.is_canceled():
                raise ConnectionAbortedError("the request was canceled") from None


class Response(HTTPResponse):
    """An HTTPResponse that accepts more than 100 headers, and skips all informational responses (1xx), not just 100.

    `received` has the headers in their order, and `by_name` by their names in lower case. `has_arrived` is
    True if the whole body came with the head, and `is_early` if the head came in place of "100 Continue".
    """

    def __init__(self, sock: socket.socket, *args: Any, outgoing: OutgoingRequest, **options: Any) -> None:
        super().__init__(sock, *args, **options)
        self._sock = sock
        self._outgoing = outgoing
        self.is_early = False

    def wait_for_continue(self) -> None:
        """Return once the request's body can be sent, or `is_early` is set. Raise OSError or HTTPException."""
        began = time.monotonic()

        def has_data() -> bool:
            try:
                self._peek()
            except TimeoutError:
                if self._outgoing.is_gone():
                    raise ConnectionAbortedError("it is no longer the primary") from None
                # Some servers and proxies ignore "Expect".
                if time.monotonic() < began + _CONTINUE_TIME or not self._outgoing.has_answered(began):
                    raise
                return False
            return True

        if wait_for_primary(self._sock, self._outgoing, has_data):
            self._sock.settimeout(self._outgoing.timeout)
            self._read_head(until_continue=True)
            self.is_early = self._status_line[1] != _CONTINUE

    def _read_head(self, *, until_continue: bool = False) -> None:
        """Read up to the end of the final response's head, or of "100 Continue"."""
        while True:
            self._status_line: tuple[str, int, str] = self._read_status()  # type: ignore[attr-defined]
            self.received = _read_headers(self.fp)
            _, status, _ = self._status_line
            if status == _SWITCHING_PROTOCOLS or status >= 200 or (until_continue and status == _CONTINUE):
                return

    def begin(self) -> None:
        """Read the head. http.client would use the email parser, which is slow."""
        has_head = False
        rest = b""
        if not self.is_early:
            first_bytes = wait_for_primary(self._sock, self._outgoing, self._peek)
            head, separator, rest = first_bytes.partition(b"\r\n\r\n")
            is_informational = head.startswith(b"HTTP/1.1 1")
            has_head = bool(separator) and not is_informational
            if not has_head:
                self._sock.settimeout(self._outgoing.timeout)
            self._read_head()
        version, status, reason = self._status_line
        if version not in _VERSIONS:
            raise UnknownProtocol(version)
        self.version = _VERSIONS[version]
        self.status = self.code = status
        self.reason = reason.strip()
        self.by_name = joined(self.received)
        self.headers = self.msg = HTTPMessage()  # for monitoring libraries
        for name, value in self.received:
            self.headers.set_raw(name, value)
        self._find_end_of_body()
        self.has_arrived = has_head and self.length == len(rest)

    def _peek(self) -> bytes:
        """Return the first bytes of the response, and leave them in the buffer."""
        try:
            return self.fp.peek(1)
        except TimeoutError:
            # Python refuses to read from a file object that has timed out.
            self.fp.close()
            self.fp = self._sock.makefile("rb")
            raise

    def _find_end_of_body(self) -> None:
        """Set the attributes that say where the body ends (RFC 9112, 6.3 and 9.3)."""
        has_body = self.status not in _WITHOUT_BODY and self._outgoing.method != "HEAD"
        self.chunked = has_body and self.by_name.get("transfer-encoding", "").lower().endswith("chunked")
        self.chunk_left = None
        if not has_body:
            self.length = 0
        elif self.chunked:
            self.length = None
        else:
            # `by_name` joins a repeated header with commas.
            length = self.by_name.get("content-length", "").partition(",")[0]
            self.length = int(length) if length.isdecimal() else None
        options = self.by_name.get("connection", "").lower()
        is_persistent = "close" not in options and (self.version == 11 or "keep-alive" in options)
        ends_with_connection = self.length is None and not self.chunked
        # After an early response, the server still expects the request's body.
        self.will_close = not is_persistent or ends_with_connection or self.is_early


def _read_headers(stream: io.BufferedIOBase) -> Headers:
    headers: Headers = []
    for _ in range(MAX_HEADERS + 1):
        line = stream.readline(MAX_LINE_LENGTH + 1).decode("latin-1")
        if len(line) > MAX_LINE_LENGTH:
            raise LineTooLong("header line")
        if not line.endswith("\n"):
            raise HTTPException("incomplete headers")
        line = line.rstrip("\r\n").replace("\r", " ")
        if not line:
            return headers
        if line[0] in " \t" and headers:  # line folding, which HTTP/1.1 forbids
            name, value = headers.pop()
            headers.append((name, value + " " + line.lstrip(" \t")))
        elif ":" in line:
            name, value = line.split(":", 1)
            headers.append((name, value.lstrip(" \t")))
    raise HTTPException(f"more than {MAX_HEADERS} headers")


class ResponseBody(Iterator[bytes]):
    """Streams the body, and then gives up its connection.

    `release` is called once: with True if the whole body was read, and with False after close(). A broken body raises
    OSError or HTTPException. So does a silent one, once `should_end` returns True.
    """

    def __init__(
        self,
        sock: socket.socket,
        response: Response,
        release: Callable[[bool], None],
        should_end: Callable[[], bool] | None = None,
    ) -> None:
        self._sock = sock
        self._file = response.fp
        self._release = release
        self._decoder = _BodyDecoder(is_chunked=response.chunked, length=response.length)
        self._is_released = False
        self._lock = threading.Lock()
        self._should_end = should_end
        self._received_at = time.monotonic()
        self._is_given_up = False
        if should_end is not None:
            stream_watch.add(self._end_if_silent)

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
        part = b""
        try:
            if not self._decoder.is_complete:
                # The buffer has what came with the head. Only the socket distinguishes the end from "no data yet".
                data = self._file.read1(CHUNK_SIZE) or self._sock.recv(CHUNK_SIZE)
                self._received_at = time.monotonic()
                # Otherwise, a body without a length would seem complete.
                if not data and self._is_given_up:
                    raise ConnectionAbortedError("The primary is gone, so its response is incomplete.")
                part = self._decoder.feed(data)
        except BlockingIOError, ssl.SSLWantReadError:
            return None
        except BaseException:
            self.close()
            raise
        if self._decoder.is_complete and self._begin_release():
            self._release(not self._is_given_up)
        return part

    def close(self) -> None:
        """Close the connection. Thread-safe: it ends a read in another thread."""
        if self._begin_release():
            with suppress(OSError):  # the connection is already closed
                self._sock.shutdown(socket.SHUT_RDWR)
            self._release(False)

    def _end_if_silent(self) -> None:
        """Wake the reader with an error if the primary is gone. A slow visitor first gets all that has arrived."""
        assert self._should_end is not None
        if not self._should_end() or time.monotonic() < self._received_at + _SILENT_AFTER:
            return
        with self._lock:
            if self._is_released or is_readable(self._sock):
                return
            self._is_given_up = True
            with suppress(OSError):  # the connection has just broken
                # Below TLS: the reader of an SSLSocket would continue without decryption.
                socket.socket.shutdown(self._sock, socket.SHUT_RD)

    def _begin_release(self) -> bool:
        """Return True only once, so that no thread closes a connection that is back in the pool."""
        with self._lock:
            is_first = not self._is_released
            self._is_released = True
        stream_watch.discard(self._end_if_silent)
        return is_first


class _BodyDecoder:
    """Decodes a body in chunks, of a known length, or up to the end of the connection.

    http.client's decoder cannot continue after a read that would block.
    """

    def __init__(self, *, is_chunked: bool, length: int | None) -> None:
        head = b"HTTP/1.1 200 OK\r\n"
        if is_chunked:
            head += b"Transfer-Encoding: chunked\r\n"
        elif length is not None:
            head += b"Content-Length: %d\r\n" % length
        self._parser = h11.Connection(h11.CLIENT, max_incomplete_event_size=MAX_LINE_LENGTH)
        self._parser.receive_data(head + b"\r\n")
        self.is_complete = length == 0

    def feed(self, data: bytes) -> bytes:
        """Return the part of the body in `data`, which is empty at the end of the connection. Raise HTTPException."""
        self._parser.receive_data(data)
        parts = []
        try:
            while not self.is_complete and (event := self._parser.next_event()) is not h11.NEED_DATA:
                if isinstance(event, h11.Data):
                    parts.append(event.data)
                self.is_complete = isinstance(event, h11.EndOfMessage)
        except h11.RemoteProtocolError as error:
            raise HTTPException(str(error)) from error
        return b"".join(parts)
