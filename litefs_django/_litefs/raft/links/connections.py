"""Carries Raft's messages between the nodes, as JSON over the connections of their relays."""

from __future__ import annotations

import asyncio
import json
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any

# Seconds without a message after which a connection is closed. Nodes send hellos every transport.KEEPALIVE seconds.
SILENCE = 1.5
# Seconds until the next attempt to connect.
RETRY = 0.5

# Bytes. A longer message closes the connection.
MAX_MESSAGE_SIZE = 4 << 20
# Messages are dropped above these limits: bytes that wait for one node, and received messages that wait for Raft's
# thread. Raft sends dropped messages again.
_MAX_UNSENT = 1 << 20
_MAX_UNREAD = 200

_LENGTH = 4
# SILENCE is split into this many timeouts: a jump of the clock ends only one of them.
_SILENCE_STEPS = 5

# The connection is lost, the node is silent, or its data is invalid.
_ENDS = (OSError, EOFError, ValueError, TypeError, LookupError, RecursionError)

Message = dict[str, Any]
# Connects to a node, or raises OSError.
Connect = Callable[[str], Awaitable[tuple[asyncio.StreamReader, asyncio.StreamWriter]]]


class NodeConnections:
    """One connection to each other node. `send` is thread-safe; use everything else in one event loop.

    Of two nodes, the one whose name sorts last opens the connection. `received` contains pairs of a node and its
    message, which is None after a connection to the node was opened or closed. `wake` is called after each addition.
    Messages of a type in `handlers` are passed to that function instead.
    """

    def __init__(self, name: str, nodes: Iterable[str], wake: Callable[[], None]) -> None:
        self.received: deque[tuple[str, Message | None]] = deque()
        self.handlers: dict[str, Callable[[str, Message], None]] = {}
        self._connects_to = [node for node in nodes if node < name]
        self._wake = wake
        self._loop: asyncio.AbstractEventLoop | None = None
        self._writers: dict[str, asyncio.StreamWriter] = {}

    async def run(self, connect: Connect) -> None:
        """Open the connections that this node has to open, and reopen lost ones."""
        self._loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as tasks:
            for node in self._connects_to:
                tasks.create_task(self._stay_connected(node, connect))

    async def _stay_connected(self, node: str, connect: Connect) -> None:
        while True:
            with suppress(*_ENDS):
                reader, writer = await connect(node)
                await self._exchange(node, reader, writer)
            await asyncio.sleep(RETRY)

    async def serve(self, node: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve a connection that a node has opened, until it ends.

        Until the first message, the node's other connection remains in use: with a wrong address in its NODES, a
        node connects to the wrong node, notices it, and sends nothing.
        """
        try:
            with suppress(*_ENDS):
                await self._exchange(node, reader, writer, await _read_message(reader))
        finally:
            writer.transport.abort()

    async def _exchange(
        self, node: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *received: Message
    ) -> None:
        """Use this connection until it ends, or the node connects again. Raise one of _ENDS."""
        if node in self._writers:
            self._writers[node].transport.abort()
        self._writers[node] = writer
        for message in (None, *received):
            self._receive(node, message)
        try:
            while True:
                message = await _read_message(reader)
                if self._writers.get(node) is not writer:
                    return
                if handler := self.handlers.get(message["type"]):
                    handler(node, message)
                elif len(self.received) < _MAX_UNREAD:
                    self._receive(node, message)
        finally:
            writer.transport.abort()
            if self._writers.get(node) is writer:
                del self._writers[node]
                self._receive(node, None)

    def _receive(self, node: str, message: Message | None) -> None:
        self.received.append((node, message))
        self._wake()

    def send(self, node: str, message: Message) -> None:
        """Send a message, unless the node is not connected or is too slow."""
        if self._loop is None:
            return
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._write, node, _encode(message))

    def send_to_all(self, message: Message) -> None:
        """Do the same as `send` for each node."""
        if self._loop is not None:
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._write_to_all, _encode(message))

    def _write_to_all(self, data: bytes) -> None:
        for node in self._writers:
            self._write(node, data)

    def send_now(self, node: str, message: Message) -> None:
        """Do the same as `send` in the event loop, before its other work."""
        self._write(node, _encode(message))

    def _write(self, node: str, data: bytes) -> None:
        writer = self._writers.get(node)
        if writer is not None and writer.transport.get_write_buffer_size() < _MAX_UNSENT:
            writer.write(data)


def _encode(message: Message) -> bytes:
    data = json.dumps(message, default=bytes.decode).encode()
    return len(data).to_bytes(_LENGTH) + data


async def _read_message(reader: asyncio.StreamReader) -> Message:
    """Return the next message. Raise one of _ENDS."""
    size = int.from_bytes(await _read(reader, _LENGTH))
    if size > MAX_MESSAGE_SIZE:
        raise ValueError("too long")
    message = json.loads(await _read(reader, size))
    if not isinstance(message, dict) or not isinstance(message.get("type"), str):
        raise ValueError("no message")
    return message


async def _read(reader: asyncio.StreamReader, size: int) -> bytes:
    """Return `size` bytes. Raise EOFError, or TimeoutError after SILENCE seconds without data."""
    data = bytearray()
    while len(data) < size:
        part = await _read_part(reader, size - len(data))
        if not part:
            raise EOFError
        data += part
    return bytes(data)


async def _read_part(reader: asyncio.StreamReader, size: int) -> bytes:
    for _ in range(_SILENCE_STEPS):
        with suppress(TimeoutError):
            async with asyncio.timeout(SILENCE / _SILENCE_STEPS):
                return await reader.read(size)
    raise TimeoutError
