"""Carries forwarded requests to the server of a far primary in one round trip (DESIGN.md, "The tunnel")."""

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from litefs_django.cluster.peers.applications import https_context, set_tcp_options
from litefs_django.cluster.peers.tunnel_socket import NOT_SENT, PATTERN, socket_path, token
from litefs_django.cluster.replication.connection import CHUNK, Connection, accept, connect_by_name, wait_until_readable
from litefs_django.conf.settings import endpoint
from litefs_django.system import unix_socket
from litefs_django.system.event_loop import BackgroundTasks
from litefs_django.system.mutual_tls import Identity

logger = logging.getLogger(__name__)

# Seconds to connect to a relay, and to the application server.
_CONNECT_TIMEOUT = 2.0
# Seconds for a client to read that no server was reached.
_LINGER = 30.0
# Seconds until the next attempt to accept a connection.
_RETRY = 0.1
# The first byte from the primary's node.
_CONNECTED = b"+"
_FAILED = b"-"


class TunnelEntrance:
    """On a replica: a Unix socket whose connections lead to the primary's application server. Used in the event loop.

    `connect` returns a connection to `serve_tunnel` on a node, or raises OSError.
    """

    def __init__(self, run_path: Path, connect: Callable[[str], Awaitable[Connection]]) -> None:
        self._run_path = run_path
        self._connect = connect
        self._node: str | None = None
        self._accepting: asyncio.Task[None] | None = None
        self._tasks = BackgroundTasks()
        self._remove_sockets()

    def lead_to(self, node: str | None) -> None:
        """Accept connections for this node, or none. Existing connections continue."""
        if node == self._node:
            return
        self._node = node
        self._remove_sockets()
        if self._accepting is not None:
            self._accepting.cancel()
        self._accepting = self._tasks.start(self._accept(node)) if node else None

    def _remove_sockets(self) -> None:
        with suppress(OSError):
            for path in self._run_path.glob(PATTERN):
                path.unlink()

    async def _accept(self, node: str) -> None:
        """Listen on the socket for this node, until this task is canceled."""
        path = socket_path(self._run_path, node)
        try:
            listener = unix_socket.listen(path)
            own_token = token(path.stat())
        except OSError as error:
            logger.warning("Cannot create %s, so forwarded requests take longer: %s", path, error)
            return

        def accept_all() -> None:
            while True:
                try:
                    accepted, _ = listener.accept()
                except BlockingIOError:
                    return
                self._tasks.start(self._serve(node, accepted, own_token), is_vital=False)

        with listener:
            # After a failover, all waiting requests come at once.
            listener.listen(socket.SOMAXCONN)
            listener.setblocking(False)
            try:
                while True:
                    await wait_until_readable(listener)
                    try:
                        accept_all()
                    except OSError:
                        await asyncio.sleep(_RETRY)
            finally:
                # Clients that are connected may have sent their requests.
                with suppress(OSError):
                    accept_all()

    async def _serve(self, node: str, accepted: socket.socket, own_token: str) -> None:
        client = await accept(accepted)
        with client, suppress(OSError):  # one side has disconnected
            try:
                async with asyncio.timeout(_CONNECT_TIMEOUT):
                    relay = await self._connect(node)
            except OSError:
                await _refuse(client, _not_sent(own_token))
                return
            with relay:
                # A server may read slowly, so the connection cannot keep the relay's short timeout.
                tcp = relay.writer.get_extra_info("socket")
                set_tcp_options(tcp)
                tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)
                await _carry(client, relay, self._respond(client, relay, own_token))

    async def _respond(self, client: Connection, relay: Connection, own_token: str) -> None:
        first_byte = await relay.reader.read(1)
        if first_byte == _FAILED:
            client.writer.write(_not_sent(own_token))
            # `_carry` cancels this sleep when the client closes the connection.
            await asyncio.sleep(_LINGER)
        else:
            await _pump_response(relay, client)


async def serve_tunnel(url: str | None, identity: Identity | None, relay: Connection) -> None:
    """Connect another node to this node's application server, whose base URL is `url`."""
    try:
        server = await _connect_to_server(url, identity)
    except OSError:
        await _refuse(relay, _FAILED)
        return
    with server:
        relay.writer.write(_CONNECTED)
        await _carry(relay, server, _pump_response(server, relay))


async def _connect_to_server(url: str | None, identity: Identity | None) -> Connection:
    host, port = endpoint(url) if url else (None, 0)
    if host is None:
        raise ConnectionError("this node has no URL")
    tls = {"ssl": https_context(identity), "server_hostname": host} if urlsplit(url).scheme == "https" else {}
    async with asyncio.timeout(_CONNECT_TIMEOUT):
        return await connect_by_name(host, port, _CONNECT_TIMEOUT, **tls)


def _not_sent(own_token: str) -> bytes:
    head = f"HTTP/1.1 502 Bad Gateway\r\n{NOT_SENT}: {own_token}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
    return head.encode()


async def _refuse(client: Connection, answer: bytes) -> None:
    """Answer, and wait until the client closes the connection."""
    client.writer.write(answer)
    async with asyncio.timeout(_LINGER):
        await client.discard_rest()


async def _carry(client: Connection, server: Connection, respond: Awaitable[None]) -> None:
    """Pass the client's data on until it closes the connection, or `respond` has ended."""
    tasks = [asyncio.ensure_future(respond), asyncio.ensure_future(_pump_request(client, server))]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _pump_request(client: Connection, server: Connection) -> None:
    while chunk := await client.reader.read(CHUNK):
        # A server can respond and close before it has read everything.
        if not server.writer.is_closing():
            server.writer.write(chunk)
            with suppress(OSError):
                await server.writer.drain()


async def _pump_response(server: Connection, client: Connection) -> None:
    """Pass data on until the server closes the connection."""
    while chunk := await server.reader.read(CHUNK):
        client.writer.write(chunk)
        await client.writer.drain()
    # There is no timeout: a visitor may need long to read the rest.
    await client.finish()
