"""Waits for the head of the primary's response, and parses it, for http_client.py."""

from __future__ import annotations

import io
import select
import socket
import time
from collections.abc import Callable
from http.client import HTTPException, HTTPMessage, HTTPResponse, LineTooLong, UnknownProtocol
from typing import Any, TypeVar

from litefs_django.forwarding.headers import Headers, joined
from litefs_django.forwarding.transport import CHECK_INTERVAL, MAX_HEADERS, MAX_LINE_LENGTH, OutgoingRequest

T = TypeVar("T")

_VERSIONS = {"HTTP/1.0": 10, "HTTP/1.1": 11}
_SWITCHING_PROTOCOLS = 101  # the only status below 200 that no other response follows
_WITHOUT_BODY = (_SWITCHING_PROTOCOLS, 204, 304)
_MIN_TIMEOUT = 0.001  # seconds; 0 would make the socket non-blocking


def is_readable(sock: socket.socket, timeout: float = 0.0) -> bool:
    """Return True if data or the end of the connection arrives within `timeout` seconds. Read nothing."""
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    return bool(poll.poll(1000 * timeout))


def wait_for_primary(sock: socket.socket, outgoing: OutgoingRequest, attempt: Callable[[], T]) -> T:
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
    True if the whole body came with the head.
    """

    def __init__(self, sock: socket.socket, *args: Any, outgoing: OutgoingRequest, **options: Any) -> None:
        super().__init__(sock, *args, **options)
        self._sock = sock
        self._outgoing = outgoing

    def begin(self) -> None:
        """Read the head. http.client would use the email parser, which is slow."""
        first_bytes = wait_for_primary(self._sock, self._outgoing, self._peek)
        head, separator, rest = first_bytes.partition(b"\r\n\r\n")
        is_informational = head.startswith(b"HTTP/1.1 1")
        has_head = bool(separator) and not is_informational
        if not has_head:
            self._sock.settimeout(self._outgoing.timeout)
        while True:
            version, status, reason = self._read_status()  # type: ignore[attr-defined]
            self.received = _read_headers(self.fp)
            if status == _SWITCHING_PROTOCOLS or status >= 200:
                break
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
        self.says_keep_alive = "keep-alive" in options
        is_persistent = "close" not in options and (self.version == 11 or self.says_keep_alive)
        ends_with_connection = self.length is None and not self.chunked
        self.will_close = not is_persistent or ends_with_connection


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
