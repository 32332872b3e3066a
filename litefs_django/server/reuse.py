"""Lets Caddy reuse a connection for pages, without ever running a page twice (DESIGN.md, "Connections").

If a reused connection breaks before the first byte of the response, Caddy repeats a GET request. But a GET can write.
So the worker sends that byte before it runs the site.
"""

import select
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from litefs_django.system.threads import Loop

# Caddy sends both headers, so any other server closes the connection.
_OFFER = ("CONNECTION", "litefs-reuse")
_CLOSE = ("CONNECTION", "close")
_FIRST_BYTE = b"H"  # of "HTTP/1.1"

_LIFETIME = 1.0  # seconds; a new connection goes to the worker that has time
_INTERVAL = 0.1  # seconds between two searches for blocked connections
_IDLE_INTERVAL = 3600.0  # the same without requests; the next request wakes the loop


class ReusableSocket(socket.socket):
    """An accepted connection, which can send the first byte of a response early, and several parts at once."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.accepted_at = time.monotonic()
        self._has_sent_first_byte = False
        self._collected: list[bytes] | None = None  # in `send_at_once`

    def setblocking(self, flag: bool, /) -> None:
        self.settimeout(None if flag else 0.0)

    def settimeout(self, value: float | None, /) -> None:
        # gunicorn sets the same timeout several times for each request. Each system call gives up the GIL, and a busy
        # worker is slow to get it back.
        if value != self.gettimeout():
            super().settimeout(value)

    def send_first_byte(self) -> None:
        self.send(_FIRST_BYTE)
        self._has_sent_first_byte = True

    def send_at_once(self, write: Callable[[bytes], None], data: bytes) -> None:
        """Call gunicorn's `write`, and send its head and data together. Each part would wake the receiver."""
        parts: list[bytes] = []
        self._collected = parts
        try:
            write(data)
        finally:
            self._collected = None
            if parts:
                self.sendall(b"".join(parts))

    def sendall(self, data: Any, flags: int = 0, /) -> None:
        if self._collected is not None:
            self._collected.append(data)
            return
        if self._has_sent_first_byte:
            self._has_sent_first_byte = False
            data = data.removeprefix(_FIRST_BYTE)
        super().sendall(data, flags)


def is_offered(headers: list[tuple[str, str]]) -> bool:
    """Return True if Caddy offers to reuse the connection of a request with these headers."""
    return _OFFER in headers and _CLOSE in headers


class Reuse:
    """Answers the requests that Caddy would repeat if their connection broke. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._began: dict[ReusableSocket, float] = {}  # the running requests whose connections stay open
        self._last_request = 0.0
        self._loop = Loop("reuse", self._close_blocked, _IDLE_INTERVAL).start()

    def answer(self, connection: ReusableSocket, headers: list[tuple[str, str]], respond: Callable[[], bool]) -> bool:
        """Send the first byte, and call `respond`. Return True if the connection stays open.

        `respond` is gunicorn's handler. It keeps the connection only if "Connection: close" is removed from `headers`.
        """
        connection.send_first_byte()
        headers.remove(_OFFER)
        now = time.monotonic()
        has_body = any(name in ("CONTENT-LENGTH", "TRANSFER-ENCODING") for name, _ in headers)
        if now > connection.accepted_at + _LIFETIME or has_body:
            return respond()
        headers.remove(_CLOSE)
        with self._lock:
            self._began[connection] = now
            self._last_request = now
            if self._loop.interval == _IDLE_INTERVAL:
                self._loop.interval = _INTERVAL
                self._loop.wake()
        try:
            stays_open = respond()
        finally:
            with self._lock:
                was_closed = self._began.pop(connection, None) is None
        return stays_open and not was_closed

    def _close_blocked(self) -> None:
        """Close connections whose next request waits for code that runs after a response. Caddy then repeats it."""
        with self._lock:
            recently = time.monotonic() - _INTERVAL
            if not self._began and self._last_request < recently:
                self._loop.interval = _IDLE_INTERVAL
            slow = [connection for connection, began in self._began.items() if began < recently]
            for connection in _with_next_request(slow):
                del self._began[connection]
                with suppress(OSError):  # gunicorn has just closed it, after an error
                    connection.shutdown(socket.SHUT_RDWR)


def _with_next_request(connections: list[ReusableSocket]) -> list[ReusableSocket]:
    """Return the readable connections. Caddy sends a request only after it has the whole previous response."""
    by_descriptor = {connection.fileno(): connection for connection in connections}
    # A closed socket has the descriptor -1.
    by_descriptor.pop(-1, None)
    if not by_descriptor:
        return []
    poll = select.poll()
    for descriptor in by_descriptor:
        poll.register(descriptor, select.POLLIN)
    return [by_descriptor[descriptor] for descriptor, _ in poll.poll(0)]
