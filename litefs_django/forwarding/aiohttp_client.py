"""HTTP client for ASGI, based on aiohttp. Streams the request and the response."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import aiohttp
from aiohttp import ClientConnectorError, ClientOSError, ConnectionTimeoutError, ServerDisconnectedError
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.connector import Connection
from multidict import CIMultiDict
from yarl import URL

from litefs_django._litefs.peers.applications import https_context, set_tcp_options
from litefs_django._litefs.peers.tunnel_socket import Tunnel
from litefs_django._litefs.system import host_names
from litefs_django.forwarding.body import CHUNK_SIZE, Body
from litefs_django.forwarding.headers import Headers
from litefs_django.forwarding.transport import (
    CHECK_INTERVAL,
    CONFIRMS,
    CONNECT_TIMEOUT,
    MAX_HEADERS,
    MAX_IDLE,
    MAX_IDLE_CONFIRMED,
    MAX_LINE_LENGTH,
    ConnectionLost,
    NotSent,
    OutgoingRequest,
    PrimaryResponse,
)

# Headers that aiohttp would add.
_SKIPPED_HEADERS = ("Accept", "Accept-Encoding", "Content-Type", "User-Agent")
_NOT_CONNECTED = (ClientConnectorError, ConnectionTimeoutError)

# Of each loop, by the address of a tunnel or "", and by whether each request waits for a confirmation.
_sessions: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[tuple[str, bool], aiohttp.ClientSession]] = (
    WeakKeyDictionary()
)
_tasks: set[asyncio.Task[None]] = set()
# The URLs whose last response had CONFIRMS. Other servers may send "100 Continue" late, or never.
_confirming: set[str] = set()

# A child process must not use its parent's connections.
os.register_at_fork(after_in_child=_sessions.clear)
os.register_at_fork(after_in_child=_tasks.clear)


async def send(outgoing: OutgoingRequest) -> PrimaryResponse:
    """Send the request and return the response. Raise NotSent or ConnectionLost."""
    response = None
    if outgoing.can_confirm and outgoing.url in _confirming:
        response = await _request_with_confirmation(outgoing)
    if response is None:
        response = await _request(outgoing)
    if CONFIRMS in response.headers:
        _confirming.add(outgoing.url)
    elif outgoing.can_confirm:
        _confirming.discard(outgoing.url)
    try:
        outgoing.check_sent(response.headers)
    except NotSent:
        response.close()
        raise
    received = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in response.raw_headers]
    return PrimaryResponse(_Body(response), response.status, response.reason or "", received)


class _HeldBody:
    """A body that aiohttp asks for after "100 Continue". No request runs without its body (receiving.py)."""

    is_sent = False
    is_withdrawn = False

    async def chunks(self, body: Body, before_chunk: Callable[[], None]) -> AsyncIterator[bytes]:
        if self.is_withdrawn:
            raise ConnectionAbortedError
        self.is_sent = True
        for chunk in body.chunks():
            before_chunk()
            yield chunk


async def _request_with_confirmation(outgoing: OutgoingRequest) -> aiohttp.ClientResponse | None:
    """Return None if the body was not sent, and the request needs a new connection. Raise like `send`."""
    held = _HeldBody()
    try:
        response = await _request(outgoing, held)
    except ConnectionLost as error:
        if held.is_sent:
            raise
        if isinstance(error.__cause__, TimeoutError):
            raise NotSent("timed out") from error
        return None
    finally:
        if not held.is_sent:
            held.is_withdrawn = True
            _confirming.discard(outgoing.url)
    if held.is_sent:
        return response
    response.close()
    return None


async def _request(outgoing: OutgoingRequest, held: _HeldBody | None = None) -> aiohttp.ClientResponse:
    url = outgoing.url.replace("https:", "http:", 1) if outgoing.tunnel else outgoing.url
    headers = CIMultiDict(_encodable(outgoing.headers))  # monitoring libraries may add some
    if outgoing.can_confirm:
        headers[CONFIRMS] = "1"
    if held is None:
        read = _data
        first_timeout = outgoing.timeout
    else:
        read = held.chunks
        # Waiting for "100 Continue" takes the place of connecting. Each chunk of the body then restarts the limit.
        first_timeout = outgoing.connect_timeout
    try:
        async with asyncio.timeout(first_timeout) as limit:
            with _checking(limit, outgoing, held):
                return await _session(outgoing.tunnel, confirms=held is not None).request(
                    outgoing.method,
                    URL(url + outgoing.target, encoded=True),
                    headers=headers,
                    expect100=held is not None,
                    data=read(outgoing.body, partial(_expire_in, limit, outgoing.timeout)),
                    ssl=https_context(outgoing.identity) if outgoing.identity else True,
                    allow_redirects=False,
                    skip_auto_headers=_SKIPPED_HEADERS,
                    # No limit between the chunks of a stream. TCP keep-alive detects a dead primary.
                    timeout=aiohttp.ClientTimeout(total=None, connect=outgoing.connect_timeout),
                )
    except _NOT_CONNECTED as error:
        raise NotSent(str(error)) from error
    except (aiohttp.ClientError, OSError, _Disconnected) as error:
        raise ConnectionLost(str(error) or type(error).__name__) from error


def _encodable(headers: Headers) -> Headers:
    """Drop headers that are not valid UTF-8, because aiohttp encodes all headers as UTF-8. The envelope has them."""
    written: Headers = []
    for name, value in headers:
        with suppress(UnicodeDecodeError):
            written.append((name, value.encode("latin-1").decode()))
    return written


class _Disconnected(Exception):
    """Replaces the errors after which aiohttp would send idempotent requests again."""


async def _prevent_retry(request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    try:
        return await handler(request)
    except _NOT_CONNECTED:
        raise
    except (ClientOSError, ServerDisconnectedError) as error:
        if getattr(error, "errno", None) == errno.ENOTCONN:  # asyncio takes a full Unix socket for a connected one
            raise NotSent(str(error)) from error
        raise _Disconnected(str(error)) from error


class _Response(aiohttp.ClientResponse):
    async def start(self, connection: Connection) -> aiohttp.ClientResponse:
        """Close the connection after a late response: the server's keep-alive timeout may have expired."""
        protocol = connection.protocol
        assert protocol is not None
        timer = asyncio.get_running_loop().call_later(MAX_IDLE, protocol.force_close)
        await super().start(connection)
        self.content.on_eof(timer.cancel)
        if CONFIRMS in self.headers:  # the next request of this session would not wait for a confirmation
            protocol.force_close()
            if self.content.is_eof():  # it is in the pool already
                protocol.close()
        return self


def _create_socket(address: aiohttp.AddrInfoType) -> socket.socket:
    family, kind, protocol, *_ = address
    created = socket.socket(family, kind, protocol)
    set_tcp_options(created)
    return created


class _Resolver(AbstractResolver):
    async def resolve(self, host: str, port: int = 0, family: int = socket.AF_UNSPEC) -> list[ResolveResult]:
        return [
            ResolveResult(
                hostname=host,
                host=address,
                port=port,
                family=socket.AF_INET6 if ":" in address else socket.AF_INET,
                proto=socket.IPPROTO_TCP,
                flags=socket.AI_NUMERICHOST,
            )
            for address in await asyncio.to_thread(host_names.resolve, host, CONNECT_TIMEOUT)
        ]

    async def close(self) -> None:
        pass


def _connector(tunnel: Tunnel | None, max_idle: float) -> aiohttp.BaseConnector:
    """Return a connector without a limit on connections: each open stream needs one."""
    if tunnel is not None:
        return aiohttp.UnixConnector(tunnel.address, limit=0, keepalive_timeout=max_idle)
    return aiohttp.TCPConnector(
        limit=0, keepalive_timeout=max_idle, socket_factory=_create_socket, resolver=_Resolver(), use_dns_cache=False
    )


def _session(tunnel: Tunnel | None, *, confirms: bool) -> aiohttp.ClientSession:
    loop = asyncio.get_running_loop()
    key = (tunnel.address if tunnel else "", confirms)
    sessions = _sessions.setdefault(loop, {})
    session = sessions.get(key)
    if session is None:
        session = aiohttp.ClientSession(
            connector=_connector(tunnel, MAX_IDLE_CONFIRMED if confirms else MAX_IDLE),
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            max_line_size=MAX_LINE_LENGTH,
            max_field_size=MAX_LINE_LENGTH,
            max_headers=MAX_HEADERS,
            middlewares=(_prevent_retry,),
            response_class=aiohttp.ClientResponse if confirms else _Response,
        )
        sessions[key] = session
        # A new context, so that the task does not keep the one of the first request.
        task = loop.create_task(_close_with_loop(session), context=Context())
        _tasks.add(task)
        task.add_done_callback(_tasks.discard)
    return session


async def _close_with_loop(session: aiohttp.ClientSession) -> None:
    """Close the session when the event loop ends, which cancels this task."""
    async with session:
        await asyncio.get_running_loop().create_future()


@contextmanager
def _checking(limit: asyncio.Timeout, outgoing: OutgoingRequest, held: _HeldBody | None) -> Iterator[None]:
    """Let the time limit expire as soon as `should_give_up` returns True. Until then, apply `extension`."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        deadline = limit.when()
        is_sent = held is None or held.is_sent
        if outgoing.should_give_up():
            _expire_in(limit, 0.0)
        elif is_sent and outgoing.extension is not None and deadline is not None:
            left = deadline - loop.time()
            _expire_in(limit, left + outgoing.extension(left))
        timer = loop.call_later(CHECK_INTERVAL, check)

    timer = loop.call_later(CHECK_INTERVAL, check)
    try:
        yield
    finally:
        timer.cancel()


def _expire_in(limit: asyncio.Timeout, timeout: float) -> None:
    with suppress(RuntimeError):  # it has expired, or the response came before the end of the body
        limit.reschedule(asyncio.get_running_loop().time() + timeout)


def _data(body: Body, before_chunk: Callable[[], None]) -> Any:
    """Return the body for aiohttp: an iterator if it is large, and None if it is empty."""
    if body.length > CHUNK_SIZE:
        return _chunks(body, before_chunk)
    return b"".join(body.chunks()) or None


async def _chunks(body: Body, before_chunk: Callable[[], None]) -> AsyncIterator[bytes]:
    for chunk in body.chunks():
        before_chunk()
        yield chunk


class _Body(AsyncIterator[bytes]):
    """Streams the response body. Reading all of it returns the connection to the pool; close() closes it."""

    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self._response = response
        self._loop = asyncio.get_running_loop()

    async def __anext__(self) -> bytes:
        chunk = await self._response.content.readany()
        if not chunk:
            raise StopAsyncIteration
        return chunk

    def close(self) -> None:
        """Close the connection. Thread-safe."""
        if not self._response.content.is_eof():
            self._loop.call_soon_threadsafe(self._response.close)
