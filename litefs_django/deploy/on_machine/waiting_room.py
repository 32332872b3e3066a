"""Accepts the requests of a machine while a deploy has stopped its server (../DESIGN.md, "A hold").

Requests wait here until the next server runs, or their time is up. On a site with READS, a *reader* answers those
views, which is a server that cannot write. The room passes bytes between Unix sockets, and parses only the heads.
"""

import asyncio
import re
import socket
import threading
import time
from collections.abc import Coroutine
from contextlib import closing, suppress
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any

from litefs_django.cluster.peers.applications import MUST_WAIT
from litefs_django.deploy.layout import MAX_WAIT, NOT_SAVED, RETRY_AFTER
from litefs_django.deploy.on_machine.preloading import free_memory
from litefs_django.deploy.this_site import here
from litefs_django.forwarding.wire import holds
from litefs_django.forwarding.wire.signing import HOP
from litefs_django.ipc import overload
from litefs_django.server.request_head import parse_head
from litefs_django.system.paths import exists

_PLACES = 1000  # for waiting forms, and at least as many for pages
_MAX_PAGES = 5000
_PAGE_MEMORY = 512 * 1024  # free bytes for each place of a page; Caddy uses about half of them
_TURNS = 64  # requests of each kind that the next server gets at once; it would refuse part of a whole crowd
_LONGEST_TURN = 0.5  # seconds after which a request no longer counts, so that slow views cannot stop the others
_MAX_BODY = 64 * 1024  # bytes; a larger body stays in the socket, and no reader gets the request
_MAX_HEAD = 2 * 1024 * 1024
_CHUNK = 64 * 1024
_LINGER = 5.0  # seconds for Caddy to read a refusal while it still sends the body
_LAST_RESPONSES = 2.0  # seconds that `close` waits for them
_VISITOR_CHECK_INTERVAL = 1.0  # seconds until a waiting request notices that its visitor has left
_END_OF_HEAD = b"\r\n\r\n"
_FIRST_BYTE = b"H"  # of "HTTP/1.1"
_CONNECTION_HEADER = re.compile(rb"\r\nconnection:[^\r]*", re.IGNORECASE)
_STREAMING_HEADERS = {"transfer-encoding", "upgrade", "expect"}  # such a request cannot be read in advance
_REFUSAL = (
    f"HTTP/1.1 503 Service Unavailable\r\nRetry-After: {RETRY_AFTER}\r\nCache-Control: no-store\r\n"
    f"Content-Type: text/plain\r\nContent-Length: {len(NOT_SAVED)}\r\nConnection: close\r\n\r\n"
).encode() + NOT_SAVED
_BROKEN = (OSError, EOFError, ValueError, asyncio.LimitOverrunError)


@dataclass
class _Request:
    """A request, and the connection from Caddy on which it has arrived."""

    source: asyncio.StreamReader
    target: asyncio.StreamWriter
    method: str
    path: str  # without the query
    start: bytes  # what was read of it
    is_whole: bool  # `start` is all of it, so it can be sent more than once
    hop: str  # the signature of the node that has forwarded it, if any
    refusal: bytes = _REFUSAL  # the response if no server comes

    @property
    def is_page(self) -> bool:
        """True for a GET or HEAD request without a body. Any other request counts as a form."""
        return self.method in ("GET", "HEAD") and self.is_whole and self.start.endswith(_END_OF_HEAD)


class _Queue:
    """The requests of one kind. Pages and forms have one each, so that neither takes the other's places."""

    def __init__(self) -> None:
        self.limit = _PLACES
        self.waiting = 0
        self.turns = asyncio.Semaphore(_TURNS)


class WaitingRoom:
    """Takes connections from `listener`, and later passes them to the socket `server`.

    The room has its own thread with an event loop. Another thread calls the public methods, which wait for that loop.
    So only the loop's thread writes the fields, except `reader`.

    Each period from `open` to `release` has a future, whose result is True if a server has come. A request keeps the
    future of the period in which it has arrived, so the next hold cannot make it wait again.
    """

    def __init__(self, listener: socket.socket, server: Path) -> None:
        self.reader: Path | None = None  # the reader's socket; server.py replaces it at any time
        self._listener = listener
        self._server = server
        self._loop = asyncio.new_event_loop()
        self._has_server: asyncio.Future[bool] | None = None  # None while the room is not open
        self._visits: set[asyncio.Task[None]] = set()  # one for each accepted connection
        self._pages = _Queue()
        self._forms = _Queue()
        listener.setblocking(False)
        self._thread = threading.Thread(target=self._loop.run_forever, name="waiting-room", daemon=True)
        self._thread.start()

    @property
    def waiting(self) -> int:
        """The number of requests that wait for a server."""
        return self._pages.waiting + self._forms.waiting

    def open(self) -> None:
        """Begin to accept connections. If the room is open already, its requests keep waiting."""
        self._run(self._open())

    def release(self, *, has_server: bool) -> None:
        """Stop accepting connections. Pass the waiting requests to the server, or refuse them."""
        self._run(self._release(has_server=has_server))

    def close(self) -> None:
        """Refuse the waiting requests, give the last responses a moment, and end the thread."""
        self.release(has_server=False)
        self._run(self._finish_visits())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _run(self, step: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(step, self._loop).result()

    async def _open(self) -> None:
        if self._has_server is None:
            self._has_server = self._loop.create_future()
            self._pages.limit = min(max(_PLACES, free_memory() // _PAGE_MEMORY), _MAX_PAGES)
        self._loop.add_reader(self._listener, self._accept, self._has_server)

    async def _release(self, *, has_server: bool) -> None:
        if self._has_server is not None:
            self._loop.remove_reader(self._listener)
            self._has_server.set_result(has_server)
            self._has_server = None

    async def _finish_visits(self) -> None:
        if self._visits:
            await asyncio.wait(self._visits, timeout=_LAST_RESPONSES)

    def _accept(self, has_server: asyncio.Future[bool]) -> None:
        try:
            connection, _ = self._listener.accept()
        except BlockingIOError, ConnectionAbortedError:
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
            request.refusal = _add_header(_REFUSAL, holds.HEADER, holds.receipt(request.hop))
            await _refuse(request)
            return
        health = _check_health(request)
        if health is not None:
            request.target.write(health)
            return
        if request.is_whole:
            has_responded = await self._try_readers(request, has_server)
            if has_responded:
                return
        queue = self._pages if request.is_page else self._forms
        await _wait(request, queue, has_server, deadline)
        if has_server.done() and has_server.result():
            await self._pass_on_in_turn(request, queue)
        else:
            await _refuse(request)

    async def _try_readers(self, request: _Request, has_server: asyncio.Future[bool]) -> bool:
        """Ask the reader, and return True if it has responded. It runs only views that may start again."""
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

    async def _pass_on_in_turn(self, request: _Request, queue: _Queue) -> None:
        async with queue.turns:
            if request.source.at_eof():  # the visitor has left
                return
            passing = asyncio.create_task(self._pass_on(request))
            await asyncio.wait([passing], timeout=_LONGEST_TURN)
        await passing

    async def _pass_on(self, request: _Request) -> None:
        try:
            source, target = await asyncio.open_unix_connection(self._server)
        except OSError:
            # The refusal says that nothing was saved. That is certain only while the server has received nothing.
            await _refuse(request)
            return
        with closing(target):
            if request.is_page:
                # Caddy may repeat a page if its connection breaks before this byte (../../server/reuse.py).
                request.target.write(_FIRST_BYTE)
            target.write(request.start)
            await _exchange(request, source, target, skip=len(_FIRST_BYTE) if request.is_page else 0)


def _check_health(request: _Request) -> bytes | None:
    """Return the response to a health check that decides where visitors go; None for any other request."""
    path = request.path.removesuffix("/")
    if path not in ("/litefs/serving", "/litefs/readiness"):
        return None
    # Visitors may come here during a pause, but a machine whose own server runs should get their requests.
    passes = path == "/litefs/serving" and exists(here.PAUSED)
    status = HTTPStatus.OK if passes else HTTPStatus.SERVICE_UNAVAILABLE
    headers = "Cache-Control: no-store\r\nContent-Length: 0\r\nConnection: close"
    return f"HTTP/1.1 {status} {status.phrase}\r\n{headers}\r\n\r\n".encode()


async def _wait(request: _Request, queue: _Queue, has_server: asyncio.Future[bool], deadline: float) -> None:
    """Wait until the hold ends, the visitor leaves or the deadline passes. Return at once if the queue is full."""
    if queue.waiting >= queue.limit:
        return
    queue.waiting += 1
    # Each request needs its own future. With a shared one, each timeout would search the callbacks of all requests.
    end = asyncio.shield(has_server)
    try:
        while not has_server.done() and not request.source.at_eof() and time.monotonic() < deadline:
            timeout = min(_VISITOR_CHECK_INTERVAL, deadline - time.monotonic())
            await asyncio.wait([end], timeout=timeout)
    finally:
        end.cancel()
        queue.waiting -= 1


async def _ask_reader(request: _Request, reader: Path) -> bool:
    """Pass the reader's response to the visitor. Return False instead if the request must wait for a server."""
    source, target = await asyncio.open_unix_connection(reader, limit=_MAX_HEAD)
    with closing(target):
        target.write(request.start)
        head = await source.readuntil(_END_OF_HEAD)
        _, headers = parse_head(head)
        if MUST_WAIT.lower() in headers or overload.HEADER.lower() in headers:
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
    first_line, headers = parse_head(head.removesuffix(_END_OF_HEAD))
    method, url, _ = first_line.split(" ")
    path, _, _ = url.partition("?")
    if "upgrade" not in headers:
        # The server must close the connection. Further requests on it would pass the room unseen.
        head = _add_header(_CONNECTION_HEADER.sub(b"", head), "Connection", "close")
    hop = headers.get(HOP.lower(), "")
    length = int(headers.get("content-length", "0"))
    if length > _MAX_BODY or _STREAMING_HEADERS.intersection(headers):
        return _Request(source, target, method, path, head, is_whole=False, hop=hop)
    body = await source.readexactly(length)
    return _Request(source, target, method, path, head + body, is_whole=True, hop=hop)


def _add_header(message: bytes, name: str, value: str) -> bytes:
    return message.replace(_END_OF_HEAD, f"\r\n{name}: {value}".encode() + _END_OF_HEAD, 1)


async def _exchange(
    request: _Request, source: asyncio.StreamReader, target: asyncio.StreamWriter, skip: int = 0
) -> None:
    """Copy data in both directions until the server has ended its response, or the visitor has left.

    `skip` is the number of the response's bytes that the visitor has already.
    """

    async def send() -> None:
        try:
            await _copy(request.source, target)
        except OSError:
            # The server may respond without reading the whole request.
            return
        target.close()

    sending = asyncio.create_task(send())
    try:
        await source.readexactly(skip)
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
