"""The connections of the relay, as asyncio's streams: opens them, forwards their data, and closes them."""

import asyncio
import math
import socket
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, NamedTuple, Protocol, Self

from litefs_django.system import host_names
from litefs_django.system.event_loop import Reader
from litefs_django.system.mutual_tls import peer_name

# Bytes per read. A connection buffers up to three times as much in each direction.
CHUNK = 256 << 10
# Seconds after a call of `read` in which `pump` may bypass it. `read` can have a timeout, so it needs data regularly.
_BYPASS = 0.1


class Connection(NamedTuple):
    """Both directions of a connection. A `with` block cuts it at the end."""

    reader: Reader
    writer: asyncio.StreamWriter

    @property
    def node(self) -> str | None:
        """Name of the node at the other end, from its certificate."""
        return peer_name(self.writer.get_extra_info("ssl_object"))

    @property
    def protocol(self) -> str | None:
        """The protocol that was agreed in the TLS handshake (ALPN)."""
        protocol: str | None = self.writer.get_extra_info("ssl_object").selected_alpn_protocol()
        return protocol

    def cut(self) -> None:
        """End the connection at once, and drop the data that has not been sent."""
        self.writer.transport.abort()

    async def finish(self) -> None:
        """End the connection once all data has been sent."""
        # After a second close(), abort() does nothing or fails.
        if not self.writer.is_closing():
            self.writer.close()
        await self.writer.wait_closed()

    async def discard_rest(self) -> None:
        """Wait until the other side closes. With unread data, the kernel would drop what that side has not read yet."""
        while await self.reader.read(CHUNK):
            pass

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.cut()


class _Buffer(threading.local):
    """One buffer for all connections of an event loop. Its data is copied before the next read."""

    def __init__(self) -> None:
        self.view = memoryview(bytearray(CHUNK))


_buffer = _Buffer()


class _Protocol(asyncio.StreamReaderProtocol, asyncio.BufferedProtocol):
    """Reads into one buffer. Allocating one per read would take half of the time (measured)."""

    def __init__(self, reader: asyncio.StreamReader) -> None:
        super().__init__(reader)
        self._reader = reader
        self._read = _buffer.view

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._read

    def buffer_updated(self, nbytes: int) -> None:
        self._reader.feed_data(self._read[:nbytes])


async def _open_streams(open_with: Callable[..., Awaitable[tuple[Any, Any]]], *args: Any, **tls: Any) -> Connection:
    """Return a connection with this module's reader. `open_with` is a method of the loop."""
    loop = asyncio.get_running_loop()
    reader = Reader(CHUNK, loop)
    transport, protocol = await open_with(lambda: _Protocol(reader), *args, **tls)
    return Connection(reader, asyncio.StreamWriter(transport, protocol, reader, loop))


async def accept(accepted: socket.socket, **tls: Any) -> Connection:
    """Return the streams of an accepted connection. Raise OSError."""
    return await _open_streams(asyncio.get_running_loop().connect_accepted_socket, accepted, **tls)


async def connect(host: str, port: int, **tls: Any) -> Connection:
    """Connect to this address. Raise OSError."""
    return await _open_streams(asyncio.get_running_loop().create_connection, host, port, **tls)


async def connect_unix(address: str) -> Connection:
    """Connect to a Unix socket. Raise OSError."""
    return await _open_streams(asyncio.get_running_loop().create_unix_connection, address)


async def connect_by_name(host: str, port: int, dns_timeout: float, **tls: Any) -> Connection:
    """Connect to a host name or an address; without `tls`, only to a private one. Raise OSError."""
    resolve = partial(host_names.resolve, host, dns_timeout, only_private=not tls)
    *others, last = resolve() if host_names.is_address(host) else await asyncio.to_thread(resolve)
    for address in others:
        # The next address may work. The caller gets the error of the last one.
        with suppress(OSError):
            return await connect(address, port, **tls)
    return await connect(last, port, **tls)


async def wait_until_readable(readable: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    descriptor = readable.fileno()  # a socket that is closed during the wait has none
    loop.add_reader(descriptor, is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(descriptor)


def detect_dead_peer(connection: Connection, seconds: float) -> None:
    """Let the kernel end the connection when the other machine has not responded for about this time.

    The other machine's kernel responds, also while its processes have nothing to send. Do not use it for a connection
    whose other end may read slowly: the kernel then ends that, too (tcp(7), TCP_USER_TIMEOUT).
    """
    tcp = connection.writer.get_extra_info("socket")
    tcp.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
    tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(seconds * 1000))


class ConnectionObserver(Protocol):
    """Gets the data of a connection to another node's LiteFS before this node's LiteFS receives it."""

    def feed(self, data: bytes) -> None: ...
    def close(self) -> None: ...


async def pump(
    reader: Reader,
    writer: asyncio.StreamWriter,
    observer: ConnectionObserver | None = None,
    read: Callable[[int], Awaitable[bytes]] | None = None,
) -> None:
    """Forward the reader's data until its end. `read` replaces `reader.read`, and has to call it.

    While `writer` keeps up, data is forwarded as it arrives. Each commit would otherwise wait for this task to wake up.
    """
    task: Any = asyncio.current_task()
    bypass = _BYPASS if read else math.inf
    read_next = read or reader.read

    def forward(data: bytes) -> None:
        if observer is not None:
            observer.feed(data)
        writer.write(data)

    def try_to_forward(until: float, data: bytes) -> bool:
        if task.cancelling() or monotonic() > until or writer.is_closing() or writer.transport.get_write_buffer_size():
            return False
        forward(data)
        return True

    while True:
        # This keeps the order: if the reader has data, `read` returns before more can arrive.
        reader.take = partial(try_to_forward, monotonic() + bypass)
        try:
            chunk = await read_next(CHUNK)
        finally:
            reader.take = None
        if not chunk:
            return
        forward(chunk)
        await writer.drain()
