"""Connects the LiteFS of two nodes with mutual TLS. LiteFS's own API has no authentication, so it listens on loopback.

There is a loopback address for each other node. A connection to it is forwarded to that node's LiteFS while the
node holds the lease. Other nodes may also send requests to this node's LiteFS (local_litefs.py) and supervisor
(`CONTROL_REQUESTS`). DESIGN.md has the invariants.

A stream passes two relays, and each has an *asking* and an *answering* connection:

    on the replica:   its LiteFS (asking) --> `_serve_as_replica` --> the holder's relay (answering)
    on the holder:    the replica's relay (asking) --> `_serve_as_holder` --> its LiteFS (answering)
"""

import asyncio
import json
import logging
import socket
import ssl
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from litefs_django.cluster.peers.applications import set_tcp_options
from litefs_django.cluster.replication.connection import (
    Connection,
    ConnectionObserver,
    accept,
    connect_by_name,
    connect_unix,
    detect_dead_peer,
    pump,
    wait_until_readable,
)
from litefs_django.cluster.replication.local_litefs import LocalLiteFS
from litefs_django.cluster.replication.spare_connections import SpareConnections
from litefs_django.cluster.replication.stream import WINDOW, FirstFrame
from litefs_django.system import addresses, host_names
from litefs_django.system.errors import SupervisorError
from litefs_django.system.event_loop import BackgroundTasks, Reader
from litefs_django.system.mutual_tls import ACCESS_DENIED, API, CONTROL, RAFT, REPLICATION, SPARE, Identity
from litefs_django.system.unix_socket import address_of

logger = logging.getLogger(__name__)

# Seconds without a response after which a stream is cut.
SILENCE = 2.5
# Seconds for a client's first message, and for the TLS handshake after it.
HANDSHAKE = 2.0
# Seconds for the other node to read the rest of a connection that is closed: a visitor may pause a download.
_LAST_DATA = 3600.0
# Number of connections that may wait for a first message. Above it, the oldest one is closed.
MAX_UNVERIFIED = 256
# Bytes of the first message that contain the token (OpenSSL sends it at offset 123).
_FIRST_MESSAGE = 512
# A fatal TLS alert, "access denied" (RFC 8446, 6).
_ACCESS_DENIED = bytes([21, 3, 3, 0, 2, 2, 49])

# Requests to another node's supervisor.
CONTROL_REQUESTS = {
    "accept_data_loss",
    "change_files",
    "check",
    "commands",
    "first_copy",
    "job_claim",
    "keep_role",
    "leaving",
    "promote",
    "secret_keys",
    "starts_jobs",
    "status",
    "unreachable",
}

# Seconds until LiteFS may retry a node that cannot be reached.
_UNREACHABLE = 0.5
# Seconds between two equal warnings.
_WARNING_INTERVAL = 30.0
# Seconds until the next attempt to accept a connection.
_RETRY = 0.1

# Called with an accepted connection and the address of its client.
_Serve = Callable[[socket.socket, str], Coroutine[Any, Any, None]]


class _StreamEndedError(Exception):
    """Ends both directions of a replica's stream, and leaves the connection of its LiteFS open for `_deliver_rest`."""


@dataclass(eq=False)
class Relay:
    """One node's relay. Use it in one event loop."""

    identity: Identity  # this node's certificates
    nodes: Mapping[str, str]  # the address of each node's relay: "host:port", IPv6 without brackets
    litefs: tuple[str, int]  # the host and the port of this node's LiteFS
    control: Path  # the control socket of its supervisor
    holds: Callable[[str], bool]  # returns True if the node holds the lease, and this one may replicate from it
    serve_raft: Callable[[str, Reader, asyncio.StreamWriter], Awaitable[None]]  # serves a node's connection to its end
    services: Mapping[str, Callable[[Connection], Awaitable[None]]] = field(default_factory=dict)  # further protocols
    observe: Callable[[], ConnectionObserver] | None = None  # called for each connection to another node's LiteFS
    silence: float = SILENCE

    def __post_init__(self) -> None:
        self.addresses: dict[str, tuple[str, int]] = {}  # for this node's LiteFS, by node; set by `start`
        self.spares = SpareConnections(partial(self._dial, protocol=SPARE))
        self._name = self.identity.name
        self._endpoints = {node: _host_and_port(address) for node, address in self.nodes.items()}
        self._listening = self.identity.server_context()
        self._connecting = {name: self.identity.client_context(name) for name in (REPLICATION, RAFT, SPARE)}
        self._own_litefs = LocalLiteFS(self.litefs, self.silence)
        self._handlers = {API: self._own_litefs.serve_api, CONTROL: self._serve_control, **self.services}
        self._listeners: list[socket.socket] = []
        self._tasks = BackgroundTasks()
        # These three have the tasks that serve connections. Canceling a task closes its connection.
        self._streams: dict[str, set[asyncio.Task[None]]] = {node: set() for node in self.nodes}  # by holder
        self._followers: dict[str | None, asyncio.Task[None]] = {}  # the last stream of each node to this one
        self._unverified: dict[asyncio.Task[None], None] = {}  # without a token so far; the oldest first
        self._next_warnings: dict[str, float] = {}  # by message

    async def start(self) -> None:
        """Start to listen. Raise SupervisorError if that is impossible."""
        host, port = self._endpoints[self._name]
        try:
            found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
            family, _, _, _, address = found[0]
            listener = socket.create_server(address[:2], family=family, dualstack_ipv6=host == "::")
            self._listen(listener, self._serve_peer)
        except OSError as error:
            raise SupervisorError(
                f"Cannot listen on {host} port {port} ({error.strerror}): "
                "RELAY_PORT is in use, or ADDRESS is not an address of this machine."
            ) from error
        hosts = [host for host, _ in self._endpoints.values()]
        await asyncio.to_thread(host_names.resolve_in_advance, hosts)
        for node in self.nodes.keys() - {self._name}:
            listener = addresses.listen_on_loopback()
            self.addresses[node] = listener.getsockname()
            self._listen(listener, partial(self._serve_as_replica, node))

    async def close(self) -> None:
        """Cut all streams, and stop listening."""
        self.spares.keep({})
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for listener in self._listeners:
            listener.close()

    def cut(self, node: str) -> None:
        """End all streams to this node's LiteFS, also half-open ones.

        `holds` must return False for the node already, because LiteFS reconnects at once.
        """
        # A new node may be missing from the local NODES setting.
        for task in self._streams.get(node, ()):
            task.cancel()

    async def connect_raft(self, node: str) -> Connection:
        """Return a connection to this node for Raft's messages. Raise OSError."""
        try:
            return await self._dial(node, RAFT)
        except ssl.SSLError as error:
            if error.reason == ACCESS_DENIED:
                self._warn('%s refuses the connection: LITEFS["SECRET"] is different there.', node)
            raise

    # Accepting connections.

    def _listen(self, listener: socket.socket, serve: _Serve) -> None:
        listener.setblocking(False)
        self._listeners.append(listener)
        self._tasks.start(self._accept(listener, serve))

    async def _accept(self, listener: socket.socket, serve: _Serve) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                accepted, (address, *_) = await loop.sock_accept(listener)
            except OSError as error:
                self._warn("Cannot accept a connection: %s", error)
                await asyncio.sleep(_RETRY)
                continue
            # As asyncio does for its own sockets. Without it small responses are delayed by 40 ms.
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # An error ends only this connection.
            self._tasks.start(serve(accepted, address), is_vital=False)

    async def _serve_peer(self, accepted: socket.socket, address: str) -> None:
        """Serve a connection from another machine, once it has shown that it is a node."""
        has_token = await self._wait_for_token(accepted, address)
        if not has_token:
            accepted.close()
            return
        try:
            peer = await accept(
                accepted, ssl=self._listening, ssl_handshake_timeout=HANDSHAKE, ssl_shutdown_timeout=_LAST_DATA
            )
        except ConnectionResetError:
            # The other node has just ended.
            return
        except OSError as error:
            self._warn("Refused a connection from %s: %s.", address, error)
            return
        if peer.node is None or peer.node == self._name or peer.node not in self.nodes:
            self._warn('Refused a connection from %s: %s is not another node in LITEFS["NODES"].', address, peer.node)
            peer.cut()
            return
        try:
            protocol = await self._wait_for_protocol(peer)
            if protocol == REPLICATION:
                await self._serve_as_holder(peer)
            elif protocol == RAFT:
                await self.serve_raft(peer.node, peer.reader, peer.writer)
            elif protocol in self._handlers:
                await self._handlers[protocol](peer)
        except OSError, ValueError, LookupError, TypeError, EOFError, asyncio.LimitOverrunError:
            # The request is invalid, or the connection is lost.
            pass
        finally:
            peer.cut()

    async def _wait_for_protocol(self, peer: Connection) -> str:
        if peer.protocol != SPARE:
            return peer.protocol or ""
        # A spare connection may remain unused until the other machine fails.
        set_tcp_options(peer.writer.get_extra_info("socket"))
        line = await peer.reader.readuntil(b"\n")
        return line.decode().strip()

    async def _wait_for_token(self, accepted: socket.socket, address: str) -> bool:
        """Return True if the client sends a valid token. Others get no buffer and no TLS handshake, which take time."""
        task: Any = asyncio.current_task()
        self._unverified[task] = None
        if len(self._unverified) > MAX_UNVERIFIED:
            oldest = next(iter(self._unverified))
            # Remove it now, because the task ends later.
            del self._unverified[oldest]
            oldest.cancel()
        try:
            async with asyncio.timeout(HANDSHAKE):
                await wait_until_readable(accepted)
            first_message = accepted.recv(_FIRST_MESSAGE, socket.MSG_PEEK)
            if self.identity.is_known(first_message):
                return True
            # Port scans and TCP health checks send nothing.
            if first_message:
                self._warn("Refused a connection from %s. SECRET must be the same on all nodes.", address)
                accepted.send(_ACCESS_DENIED)
        except OSError, asyncio.CancelledError:
            # Also after a cancellation, so that the caller closes the socket.
            pass
        finally:
            self._unverified.pop(task, None)
        return False

    async def _serve_control(self, peer: Connection) -> None:
        """Forward one of CONTROL_REQUESTS to the supervisor, which has its own timeouts."""
        async with asyncio.timeout(self.silence):
            line = await peer.reader.readuntil(b"\n")
        if json.loads(line)["request"] not in CONTROL_REQUESTS:
            return
        with address_of(self.control) as (address, _):
            control = await connect_unix(address)
        with control:
            control.writer.write(line)
            await self._carry(CONTROL, self._pump(peer, control), self._pump(control, peer))

    async def _dial(self, node: str, protocol: str) -> Connection:
        """Connect to the relay of `node`. Raise OSError."""
        host, port = self._endpoints[node]
        # The kernel of a stopped process accepts some connections, and then drops SYN packets.
        async with asyncio.timeout(self.silence):
            peer = await connect_by_name(host, port, self.silence, ssl=self._connecting[protocol], server_hostname="")
        if peer.writer.is_closing():
            raise ConnectionResetError("closed after the handshake")
        if peer.node != node:
            peer.cut()
            self._warn('The address of %s in LITEFS["NODES"] is the address of %s.', node, peer.node)
            raise ConnectionError(f"connected to {peer.node} instead")
        detect_dead_peer(peer, self.silence)
        return peer

    # Forwarding data.

    @contextmanager
    def _track_stream(self, holder: str) -> Iterator[None]:
        """Let `cut(holder)` cancel the current task."""
        task: Any = asyncio.current_task()
        self._streams[holder].add(task)
        try:
            yield
        finally:
            self._streams[holder].discard(task)

    async def _connect(self, holder: str, dial: Callable[[], Awaitable[Connection]]) -> Connection | None:
        """Return a connection towards the LiteFS of `holder`; None if it is unreachable, or does not hold the lease."""
        if not self.holds(holder):
            return None
        try:
            async with asyncio.timeout(self.silence):
                return await dial()
        except OSError as error:
            self._warn("Cannot reach %s: %s", holder, str(error) or f"no answer for {self.silence:g} s")
            # LiteFS reconnects at once. `cut` ends this sleep when another node gets the lease.
            await asyncio.sleep(_UNREACHABLE)
            return None

    async def _serve_as_replica(self, holder: str, accepted: socket.socket, _: str) -> None:
        """Forward a connection of this node's LiteFS to `holder` if that node holds the lease."""
        dial = self.spares.take if holder in self.spares else self._dial
        asking = await accept(accepted)
        try:
            with self._track_stream(holder):
                answering = await self._connect(holder, partial(dial, holder, REPLICATION))
                if answering is not None:
                    await self._carry_as_replica(holder, asking, answering)
        finally:
            # Never cut `asking`, however the stream has ended: its buffer may have confirmed transactions.
            self._tasks.start(self._deliver_rest(asking))

    async def _carry_as_replica(self, holder: str, asking: Connection, answering: Connection) -> None:
        observer = None
        if self.observe is not None:
            observer = self.observe()
            # Keep reading while LiteFS waits for readers, so that this node can confirm what the primary has sent.
            asking.writer.transport.set_write_buffer_limits(WINDOW)

        async def pump_responses() -> None:
            await pump(answering.reader, asking.writer, observer)
            if self.observe is not None:
                # This node may have confirmed the data, and `_finish` would drop it after its timeout.
                raise _StreamEndedError
            await self._finish(asking)

        try:
            # The lease may have changed while this node was connecting.
            if self.holds(holder):
                await self._carry(holder, self._pump(asking, answering), pump_responses())
        finally:
            answering.cut()
            if observer is not None:
                observer.close()

    async def _deliver_rest(self, asking: Connection) -> None:
        """Let this node's LiteFS read what has arrived: the node may have confirmed it. Then LiteFS disconnects."""
        with asking, suppress(OSError):  # LiteFS has disconnected already
            if not asking.writer.is_closing():
                asking.writer.write_eof()
                await asking.discard_rest()

    async def _serve_as_holder(self, asking: Connection) -> None:
        """Forward a replica's connection to this node's LiteFS if this node holds the lease. The caller cuts it."""
        with self._track_stream(self._name):
            answering = await self._connect(self._name, self._own_litefs.connect)
            if answering is not None:
                await self._carry_as_holder(asking, answering)

    async def _carry_as_holder(self, asking: Connection, answering: Connection) -> None:
        observer = FirstFrame(partial(self._replace_stream, asking.node, asyncio.current_task()))

        async def pump_responses() -> None:
            # Only the holder's own relay can tell a busy LiteFS from one that hangs (DESIGN.md, invariant 3).
            read = partial(self._own_litefs.read_stream, answering.reader)
            await pump(answering.reader, asking.writer, observer, read)
            await self._finish(asking)

        try:
            # The lease may have changed while this node was connecting.
            if self.holds(self._name):
                await self._carry(self._name, self._pump(asking, answering), pump_responses())
        finally:
            answering.cut()
            observer.close()

    def _replace_stream(self, node: str | None, task: Any) -> None:
        """End the node's previous stream. After a network outage it looks alive here, and LiteFS may hand off to it.

        Other connections of the node do not count: LiteFS opens one for each /promote.
        """
        previous = self._followers.get(node)
        if previous is not None:
            previous.cancel()
        self._followers[node] = task

    async def _carry(self, name: str, *directions: Coroutine[Any, Any, None]) -> None:
        """Run both directions until they have ended, or one fails. The log calls the answering side `name`."""
        try:
            async with asyncio.TaskGroup() as both:
                for direction in directions:
                    both.create_task(direction)
        except* TimeoutError:
            self._warn("Cut a stream from %s: no response for %g s.", name, self.silence)
        except* _StreamEndedError:
            pass
        except* OSError, EOFError:
            pass  # one side has disconnected

    async def _pump(self, source: Connection, sink: Connection) -> None:
        """Forward the source's data until its end, then close the sink."""
        await pump(source.reader, sink.writer)
        await self._finish(sink)

    async def _finish(self, sink: Connection) -> None:
        async with asyncio.timeout(self.silence):
            await sink.finish()

    def _warn(self, message: str, *args: object) -> None:
        """Log a warning, but the same one only every _WARNING_INTERVAL seconds, because clients keep retrying."""
        now = asyncio.get_running_loop().time()
        if now >= self._next_warnings.get(message, 0.0):
            self._next_warnings[message] = now + _WARNING_INTERVAL
            logger.warning(message, *args)


def _host_and_port(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host, int(port)
