"""HTTP client for WSGI, based on http.client. Streams the request and the response.

urllib3 would change the request target ('%e4' to '%E4', a lone '%' to '%25') and so invalidate the signature.
"""

from __future__ import annotations

import io
import os
import select
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPResponse, IncompleteRead, LineTooLong
from pathlib import Path
from typing import Any

from litefs_django._litefs.peers.applications import new_connection, set_tcp_options
from litefs_django._litefs.system import unix_socket
from litefs_django.forwarding.body import CHUNK_SIZE
from litefs_django.forwarding.transport import (
    CHECK_INTERVAL,
    MAX_HEADERS,
    MAX_IDLE,
    MAX_LINE_LENGTH,
    ConnectionLost,
    NotSent,
    OutgoingRequest,
    PrimaryResponse,
)

# In a request: when this client reuses the connection, it waits for "100 Continue" before it sends the body.
# In a response: the server keeps the connection open for that. The Caddyfile of litefs_deploy uses this header.
CONFIRMS = "Litefs-Django-Confirms"
_CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"


class _Response(HTTPResponse):
    """An HTTPResponse that accepts more than 100 headers, and skips all informational responses (1xx), not just 100."""

    def __init__(self, sock: socket.socket, *args: Any, outgoing: OutgoingRequest, **options: Any) -> None:
        super().__init__(sock, *args, **options)
        self._sock = sock
        self._timeout = outgoing.timeout
        self._should_give_up = outgoing.should_give_up
        self._extension = outgoing.extension

    def _wait(self) -> None:
        """Return when the response begins. Raise TimeoutError."""
        deadline = time.monotonic() + self._timeout
        while True:
            self._sock.settimeout(max(0.001, min(CHECK_INTERVAL, deadline - time.monotonic())))
            try:
                self.fp.peek(1)
            except TimeoutError:
                if self._extension is not None:
                    deadline += self._extension(deadline - time.monotonic())
                if time.monotonic() >= deadline:
                    raise
                if self._should_give_up():
                    raise TimeoutError("another node has become the primary") from None
                # Python refuses to read from a file object that has timed out.
                self.fp.close()
                self.fp = self._sock.makefile("rb")
            else:
                self._sock.settimeout(self._timeout)
                return

    def begin(self) -> None:
        self._wait()
        stream = self.fp
        super().begin()
        self.fp = stream

    def _read_status(self) -> Any:
        while True:
            status: Any = super()._read_status()  # type: ignore[misc]
            head = _read_head(self.fp)
            if status[1] == 101 or status[1] >= 200:
                self.fp = _Head(head)  # type: ignore[assignment]
                return status


class _Head(io.BytesIO):
    """Response headers. Returns several lines at once, because http.client limits their number."""

    def readline(self, size: int | None = -1, /) -> bytes:
        # http.client rejects a line of `size` bytes.
        return self.read((size or 0) - 1)


def _read_head(stream: io.BufferedIOBase) -> bytes:
    lines: list[bytes] = []
    while len(lines) <= MAX_HEADERS:
        line = stream.readline(MAX_LINE_LENGTH + 1)
        if len(line) > MAX_LINE_LENGTH:
            raise LineTooLong("header line")
        if not line:
            raise HTTPException("incomplete headers")
        lines.append(line)
        if line in (b"\r\n", b"\n"):
            return b"".join(lines)
    raise HTTPException(f"more than {MAX_HEADERS} headers")


class _Pool:
    """Unused open connections by `_destination`, and by whether they need a confirmation. Thread-safe."""

    def __init__(self) -> None:
        self._idle: dict[tuple[str, bool], list[tuple[float, HTTPConnection]]] = {}
        self._lock = threading.Lock()

    def take(self, key: tuple[str, bool]) -> HTTPConnection | None:
        with self._lock:
            idle, oldest = self._idle.setdefault(key, []), time.monotonic() - MAX_IDLE
            for since, connection in idle.copy():
                if since < oldest or _is_closed(connection):
                    idle.remove((since, connection))
                    connection.close()
            return idle.pop()[1] if idle else None

    def give(self, key: tuple[str, bool], connection: HTTPConnection, sent_at: float) -> None:
        """Count from the request: the server's timer runs already while the network delays its response."""
        with self._lock:
            self._idle.setdefault(key, []).append((sent_at, connection))


def _destination(outgoing: OutgoingRequest) -> str:
    return outgoing.tunnel.address if outgoing.tunnel else outgoing.url


def _is_closed(connection: HTTPConnection) -> bool:
    """Return True if the server has closed the connection, or has sent unexpected data."""
    poll = select.poll()
    poll.register(connection.sock, select.POLLIN)
    return bool(poll.poll(0))


_pool = _Pool()


def _after_fork() -> None:
    # A child process must not use its parent's connections.
    global _pool
    _pool = _Pool()


os.register_at_fork(after_in_child=_after_fork)


def send(outgoing: OutgoingRequest) -> PrimaryResponse:
    """Send the request and return the response. Raise NotSent or ConnectionLost."""
    confirmed = _confirmed_connection(outgoing)
    connection = confirmed or _pool.take((_destination(outgoing), False))
    if connection is None:
        connection = HTTPConnection("tunnel") if outgoing.tunnel else new_connection(outgoing.url, outgoing.identity)
    connection.response_class = partial(_Response, outgoing=outgoing)  # type: ignore[assignment]
    try:
        if connection.sock is None:
            _connect(connection, outgoing)
        outgoing.on_connected()
        connection.sock.settimeout(outgoing.timeout)
        sock, sent_at = connection.sock, time.monotonic()
        response = _exchange(connection, outgoing, has_head=confirmed is not None)
        sock.settimeout(None)
    except BaseException:
        connection.close()
        raise
    body = _Body(_destination(outgoing), connection, sock, response, sent_at)
    try:
        outgoing.check_sent(response.headers)
    except NotSent:
        body.close()
        raise
    return PrimaryResponse(body, response.status, response.reason, response.getheaders())


def _can_confirm(outgoing: OutgoingRequest) -> bool:
    """A request without a body would run at once, and the tunnel exists to save round trips."""
    return outgoing.body.length > 0 and outgoing.identity is not None and outgoing.tunnel is None


def _confirmed_connection(outgoing: OutgoingRequest) -> HTTPConnection | None:
    """Return an open connection on which the primary has received the head, and has asked for the body. Raise NotSent.

    Like a new connection, this shows that the primary is alive, and is not closing the connection as idle. No request
    runs without its body (receiving.py).
    """
    connection = _pool.take((outgoing.url, True)) if _can_confirm(outgoing) else None
    if connection is None:
        return None
    answer = b""
    try:
        connection.sock.settimeout(outgoing.connect_timeout)
        _send_head(connection, outgoing, ("Expect", "100-continue"))
        answer = connection.sock.recv(len(_CONTINUE))
    except TimeoutError as error:
        raise NotSent(str(error)) from error
    except OSError:
        pass
    finally:
        if answer != _CONTINUE:
            connection.close()
    return connection if answer == _CONTINUE else None


def _connect(connection: HTTPConnection, outgoing: OutgoingRequest) -> None:
    connection.timeout = outgoing.connect_timeout
    try:
        if outgoing.tunnel is not None:
            connection.sock = unix_socket.connect(Path(outgoing.tunnel.address), outgoing.connect_timeout)
            return
        connection.connect()
    except OSError as error:
        raise NotSent(str(error)) from error
    set_tcp_options(connection.sock)


def _exchange(connection: HTTPConnection, outgoing: OutgoingRequest, *, has_head: bool) -> HTTPResponse:
    try:
        try:
            if not has_head:
                _send_head(connection, outgoing)
            for chunk in outgoing.body.chunks():
                connection.send(chunk)
        except (BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
            # The primary may have responded before it received the whole body.
            with suppress(OSError, HTTPException):
                return connection.getresponse()
            raise
        return connection.getresponse()
    except (OSError, HTTPException) as error:
        raise ConnectionLost(str(error) or type(error).__name__) from error


def _send_head(connection: HTTPConnection, outgoing: OutgoingRequest, *more: tuple[str, str]) -> None:
    connection.putrequest(outgoing.method, outgoing.target, skip_host=True, skip_accept_encoding=True)
    for name, value in (*outgoing.headers, *more):
        connection.putheader(name, value.encode("latin-1"))
    if _can_confirm(outgoing):
        connection.putheader(CONFIRMS, "1")
    connection.endheaders()


class _Body(Iterator[bytes]):
    """Streams the response body. Reading all of it returns the connection to the pool; close() closes it."""

    def __init__(
        self, destination: str, connection: HTTPConnection, sock: socket.socket, response: HTTPResponse, sent_at: float
    ) -> None:
        self._destination = destination
        self._sent_at = sent_at
        self._connection = connection
        self._sock = sock
        self._response: HTTPResponse | None = response
        self._lock = threading.Lock()

    def __next__(self) -> bytes:
        response = self._response
        if response is None:
            raise StopIteration
        try:
            chunk = response.read1(CHUNK_SIZE)
            if chunk:
                return chunk
            if response.length:
                raise IncompleteRead(b"", response.length)
        except BaseException:
            self.close()
            raise
        if self._take_response() is None:
            raise StopIteration
        # uWSGI closes connections without sending `Connection: close`, which HTTP/1.1 requires.
        is_kept = "keep-alive" in response.getheader("Connection", "").lower()
        can_be_used_again = (is_kept or CONFIRMS in response.headers) and not response.will_close
        response.close()
        if can_be_used_again:
            _pool.give((self._destination, not is_kept), self._connection, self._sent_at)
        else:
            self._connection.close()
        raise StopIteration

    def close(self) -> None:
        """Close the connection. Thread-safe: it ends a read in another thread."""
        if (response := self._take_response()) is not None:
            with suppress(OSError):
                self._sock.shutdown(socket.SHUT_RDWR)
            self._connection.close()
            response.close()

    def _take_response(self) -> HTTPResponse | None:
        """Return it only once, so that no thread closes a connection that is back in the pool."""
        with self._lock:
            response, self._response = self._response, None
        return response
