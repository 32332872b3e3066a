"""Accepts the requests of a machine during a hold: a reader answers those that it can, and the others wait here."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

from litefs_django._litefs.peers.applications import MUST_WAIT
from litefs_django.deploy.layout import MAX_WAIT, NOT_SAVED, RETRY_AFTER
from litefs_django.forwarding import holds
from litefs_django.forwarding.signing import HOP

_MAX_WAITING = 1000  # requests
_MAX_BODY = 64 * 1024  # bytes; a larger request counts as a write, and its body stays in the socket
_MAX_HEAD = 2 * 1024 * 1024
_CHUNK = 64 * 1024
_LINGER = 5.0  # seconds for Caddy to read a refusal while it still sends the body
_LAST_RESPONSES = 2.0  # seconds that `close` waits for them
_VISITOR_CHECK_INTERVAL = 1.0  # seconds until a waiting request notices that its visitor has left
_END_OF_HEAD = b"\r\n\r\n"
_MUST_WAIT_HEADER = f"\r\n{MUST_WAIT}:".lower().encode()
_HOP_HEADER = HOP.lower().encode()
_STREAMING_HEADERS = {b"transfer-encoding", b"upgrade", b"expect"}  # such a request cannot be read in advance
_REFUSAL = (
    f"HTTP/1.1 503 Service Unavailable\r\nRetry-After: {RETRY_AFTER}\r\nCache-Control: no-store\r\n"
    f"Content-Type: text/plain\r\nContent-Length: {len(NOT_SAVED)}\r\nConnection: close\r\n\r\n"
).encode() + NOT_SAVED
_BROKEN = (OSError, EOFError, ValueError, asyncio.LimitOverrunError)


@dataclass
class _Request:
    """A request from Caddy. `start` is what was read of it. If that `is_whole`, it can be sent more than once.

    `hop` is the signature of the node that has forwarded it, or "".
    """

    source: asyncio.StreamReader
    target: asyncio.StreamWriter
    start: bytes
    is_whole: bool
    hop: str
    refusal: bytes = _REFUSAL


class WaitingRoom:
    """Takes connections from `listener`, and later passes them to the socket `server`. It has its own thread.

    `reader` is the socket of a server that cannot write, or None. `waiting` is a number of requests.
    """

    def __init__(self, listener: socket.socket, server: Path) -> None:
        self.reader: Path | None = None
        self._listener = listener
        self._server = server
        self._loop = asyncio.new_event_loop()
        self._has_server: asyncio.Future[bool] | None = None  # gets its result in `release`
        self._visits: set[asyncio.Task[None]] = set()
        self.waiting = 0
        listener.setblocking(False)
        self._thread = threading.Thread(target=self._loop.run_forever, name="waiting-room", daemon=True)
        self._thread.start()

    def open(self) -> None:
        """Begin to accept connections."""

        def open_in_loop() -> None:
            if self._has_server is None:
                self._has_server = self._loop.create_future()
            self._loop.add_reader(self._listener, self._accept, self._has_server)

        self._call(open_in_loop)

    def release(self, *, has_server: bool) -> None:
        """Stop accepting connections. Pass the waiting requests to the server, or refuse them."""

        def release_in_loop() -> None:
            if self._has_server is not None:
                self._loop.remove_reader(self._listener)
                self._has_server.set_result(has_server)
                self._has_server = None

        self._call(release_in_loop)

    def close(self) -> None:
        """Give the last responses a moment, and end the thread."""

        async def finish() -> None:
            if self._visits:
                await asyncio.wait(self._visits, timeout=_LAST_RESPONSES)

        self.release(has_server=False)
        asyncio.run_coroutine_threadsafe(finish(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _call(self, function: Callable[[], None]) -> None:
        """Run a function in the room's thread, and wait for it."""

        async def call() -> None:
            function()

        asyncio.run_coroutine_threadsafe(call(), self._loop).result()

    def _accept(self, has_server: asyncio.Future[bool]) -> None:
        try:
            connection, _ = self._listener.accept()
        except (BlockingIOError, ConnectionAbortedError):
            # A server that is stopping accepts, too, and may have been quicker.
            return
        visit = self._loop.create_task(self._attend(connection, has_server))
        self._visits.add(visit)
        visit.add_done_callback(self._visits.discard)

    async def _attend(self, connection: socket.socket, has_server: asyncio.Future[bool]) -> None:
        deadline = time.monotonic() + MAX_WAIT
        source, target = await asyncio.open_unix_connection(sock=connection, limit=_MAX_HEAD)
        try:
            async with asyncio.timeout(MAX_WAIT):
                request = await _read_request(source, target)
            await self._respond(request, has_server, deadline)
        except _BROKEN:
            # The request is invalid, or one side has left. No response is possible.
            pass
        finally:
            target.close()

    async def _respond(self, request: _Request, has_server: asyncio.Future[bool], deadline: float) -> None:
        """Send the response of a reader, else that of the next server, else a refusal."""
        if request.hop:
            # Its signature would expire here. The other node holds it, and sends it again.
            header = f"\r\n{holds.HEADER}: {holds.receipt(request.hop)}".encode()
            request.refusal = _REFUSAL.replace(_END_OF_HEAD, header + _END_OF_HEAD)
            await _refuse(request)
            return
        if request.is_whole:
            has_responded = await self._try_readers(request, has_server)
            if has_responded:
                return
        await self._wait(request, has_server, deadline)
        if has_server.done() and has_server.result():
            await self._pass_on(request)
        else:
            await _refuse(request)

    async def _try_readers(self, request: _Request, has_server: asyncio.Future[bool]) -> bool:
        """Return True if a reader has responded. No reader can write, so the request can always run again."""
        failed_reader = None
        while not has_server.done():
            # Another thread replaces the reader. If that has caused the failure, the new reader can answer.
            reader = self.reader
            if reader is None or reader == failed_reader:
                break
            try:
                return await _ask_reader(request, reader)
            except _BROKEN:
                failed_reader = reader
        return False

    async def _wait(self, request: _Request, has_server: asyncio.Future[bool], deadline: float) -> None:
        """Wait until the hold ends, the visitor leaves or the deadline passes. Return at once if the room is full."""
        if self.waiting >= _MAX_WAITING:
            return
        self.waiting += 1
        try:
            while not has_server.done() and not request.source.at_eof() and time.monotonic() < deadline:
                timeout = min(_VISITOR_CHECK_INTERVAL, deadline - time.monotonic())
                await asyncio.wait([has_server], timeout=timeout)
        finally:
            self.waiting -= 1

    async def _pass_on(self, request: _Request) -> None:
        try:
            source, target = await asyncio.open_unix_connection(self._server)
        except OSError:
            # The refusal says that nothing was saved. That is certain only while the server has got nothing.
            await _refuse(request)
            return
        with closing(target):
            target.write(request.start)
            await _exchange(request, source, target)


async def _ask_reader(request: _Request, reader: Path) -> bool:
    """Pass the reader's response to the visitor. Return False instead if the request must wait for a server."""
    source, target = await asyncio.open_unix_connection(reader, limit=_MAX_HEAD)
    with closing(target):
        target.write(request.start)
        head = await source.readuntil(_END_OF_HEAD)
        if _MUST_WAIT_HEADER in head.lower():
            request.refusal = head + await source.read()
            return False
        request.target.write(head)
        # The response has begun, so no other can follow it after an error.
        with suppress(*_BROKEN):
            await _exchange(request, source, target)
    return True


async def _read_request(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> _Request:
    """Read the head of a request, and its body if that is small."""
    head = await source.readuntil(_END_OF_HEAD)
    request_line, *lines = head.removesuffix(_END_OF_HEAD).split(b"\r\n")
    headers = {}
    for line in lines:
        name, _, value = line.partition(b":")
        headers[name.lower()] = value.strip()
    if b"upgrade" not in headers:
        # Further requests on this connection would pass unseen.
        kept = [line for line in lines if not line.lower().startswith(b"connection:")]
        head = b"\r\n".join([request_line, *kept, b"Connection: close"]) + _END_OF_HEAD
    hop = headers.get(_HOP_HEADER, b"").decode("latin-1")
    length = int(headers.get(b"content-length", b"0"))
    if length > _MAX_BODY or _STREAMING_HEADERS.intersection(headers):
        return _Request(source, target, head, is_whole=False, hop=hop)
    body = await source.readexactly(length)
    return _Request(source, target, head + body, is_whole=True, hop=hop)


async def _exchange(request: _Request, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    """Copy data in both directions until the server has ended its response, or the visitor has left."""

    async def send() -> None:
        try:
            await _copy(request.source, target)
        except OSError:
            # The server may respond without reading the whole request.
            return
        target.close()

    sending = asyncio.create_task(send())
    try:
        await _copy(source, request.target)
    finally:
        sending.cancel()


async def _copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    while data := await source.read(_CHUNK):
        target.write(data)
        await target.drain()


async def _refuse(request: _Request) -> None:
    request.target.write(request.refusal)
    async with asyncio.timeout(_LINGER):
        await request.target.drain()
        if request.is_whole:
            return
        # Discard the body. If Caddy could not send it, Caddy might not read the refusal.
        while await request.source.read(_CHUNK):
            pass
