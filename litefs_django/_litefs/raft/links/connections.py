"""Carries Raft's messages between the nodes, as JSON over the connections of their relays."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

from litefs_django._litefs.raft.links.messages import Message, MessageReader, encode
from litefs_django._litefs.system.stream_reader import Reader

# Seconds until the next attempt to connect.
RETRY = 0.5

# Messages are dropped above these limits: bytes that wait for one node, and received messages that wait for Raft's
# next step. Raft sends dropped messages again.
_MAX_UNSENT = 1 << 20
_MAX_UNREAD = 200

# The connection is lost, the node is silent, or its data is invalid.
_ENDS = (OSError, ValueError, TypeError, LookupError, RecursionError)

# Connects to a node, or raises OSError.
Connect = Callable[[str], Awaitable[tuple[Reader, asyncio.StreamWriter]]]


class NodeConnections:
    """One connection to each other node. Use it in one event loop; only `send` and `send_to_all` are thread-safe.

    Of two nodes, the one whose name sorts last opens the connection. `received` contains pairs of a node and its
    message, which is None after a connection to the node was opened or closed. `wake` is called after additions.
    Messages of a type in `handlers` are passed to that function instead.
    """

    def __init__(self, name: str, nodes: Iterable[str], wake: Callable[[], None]) -> None:
        self.received: deque[tuple[str, Message | None]] = deque()
        self.handlers: dict[str, Callable[[str, Message], None]] = {}
        self._connects_to = [node for node in nodes if node < name]
        self._wake = wake
        self._last_sent: tuple[Message, bytes] = {}, b""
        self._outbox: deque[tuple[str, bytes]] = deque()
        self._writers: dict[str, asyncio.StreamWriter] = {}

    async def run(self, connect: Connect) -> None:
        """Open the connections that this node has to open, and reopen lost ones."""
        async with asyncio.TaskGroup() as tasks:
            for node in self._connects_to:
                tasks.create_task(self._stay_connected(node, connect))

    async def _stay_connected(self, node: str, connect: Connect) -> None:
        while True:
            with suppress(*_ENDS):
                reader, writer = await connect(node)
                self._use(node, writer)
                await self.serve(node, reader, writer)
            await asyncio.sleep(RETRY)

    async def serve(self, node: str, reader: Reader, writer: asyncio.StreamWriter) -> None:
        """Serve a connection until it ends, or the node connects again.

        Until the first message, the node's other connection remains in use: with a wrong address in its NODES, a
        node connects to the wrong node, notices it, and sends nothing.
        """
        is_new = self._writers.get(node) is not writer

        def on_message(message: Message) -> None:
            nonlocal is_new
            if is_new:
                is_new = False
                self._use(node, writer)
            if self._writers.get(node) is writer:
                self._receive(node, message)

        try:
            with suppress(*_ENDS):
                await MessageReader(reader, on_message, self._wake_for_received).run()
        finally:
            writer.transport.abort()
            if self._writers.get(node) is writer:
                del self._writers[node]
                self._report_change(node)

    def _use(self, node: str, writer: asyncio.StreamWriter) -> None:
        if node in self._writers:
            self._writers[node].transport.abort()
        self._writers[node] = writer
        self._report_change(node)

    def _report_change(self, node: str) -> None:
        self.received.append((node, None))
        self._wake()

    def _receive(self, node: str, message: Message) -> None:
        if handler := self.handlers.get(message["type"]):
            handler(node, message)
        elif len(self.received) < _MAX_UNREAD:
            self.received.append((node, message))

    def _wake_for_received(self) -> None:
        if self.received:
            self._wake()

    def send(self, node: str, message: Message) -> None:
        """Send a message with the next `flush`, unless the node is not connected or is too slow."""
        # An idle node repeats its messages, so the last encoding often fits.
        last, data = self._last_sent
        if message != last:
            data = encode(message)
            self._last_sent = message.copy(), data
        self._outbox.append((node, data))

    def send_to_all(self, message: Message) -> None:
        """Do the same as `send` for each node."""
        data = encode(message)
        for node in list(self._writers):
            self._outbox.append((node, data))

    def flush(self) -> None:
        """Write all messages for a node at once, so that it wakes up only once."""
        parts: dict[str, list[bytes]] = {}
        while self._outbox:
            node, data = self._outbox.popleft()
            parts.setdefault(node, []).append(data)
        for node, messages in parts.items():
            self._write(node, b"".join(messages))

    def send_now(self, node: str, message: Message) -> None:
        """Send a message at once, ahead of the messages that wait for `flush`."""
        self._write(node, encode(message))

    def _write(self, node: str, data: bytes) -> None:
        writer = self._writers.get(node)
        if writer is not None and not writer.is_closing() and writer.transport.get_write_buffer_size() < _MAX_UNSENT:
            writer.write(data)
