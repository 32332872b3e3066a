"""Carries Raft's messages between the nodes, over the connections of their relays.

A message is JSON, after its length in four bytes.
"""

import asyncio
import json
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any

from litefs_django.system.event_loop import Reader
from litefs_django.system.json_records import to_json

# Seconds until the next attempt to connect.
RETRY = 0.5
# Seconds without a message after which a connection is closed. Nodes send hellos every transport.KEEPALIVE seconds.
# If a primary's machine pauses, this is over before the shortest lease expires (election/pause_guard.py).
SILENCE = 1.2
# Bytes. A longer message closes the connection.
MAX_MESSAGE_SIZE = 4 << 20

_LENGTH = 4
# Bytes. An idle leader repeats its heartbeat, and a follower its answer. Both are shorter than this, and hellos longer.
_SHORT = 200
# SILENCE is split into this many timeouts: a jump of the clock ends only one of them.
_SILENCE_STEPS = 5

# Messages are dropped above these limits: bytes that wait for one node, and received messages that wait for Raft's
# next step. Raft sends dropped messages again.
_MAX_UNSENT = 1 << 20
_MAX_UNREAD = 200

# The connection is lost, the node is silent, or its data is invalid.
_ENDS = (OSError, ValueError, TypeError, LookupError, RecursionError)

Message = dict[str, Any]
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


def encode(message: Message) -> bytes:
    data = to_json(message).encode()
    return len(data).to_bytes(_LENGTH) + data


class MessageReader:
    """Passes each message of a connection to `on_message`, and calls `on_end_of_data` after those that came at once."""

    def __init__(
        self, reader: Reader, on_message: Callable[[Message], None], on_end_of_data: Callable[[], None]
    ) -> None:
        self._reader = reader
        self._on_message = on_message
        self._on_end_of_data = on_end_of_data
        self._buffer = bytearray()
        self._last_short: tuple[bytearray, Message] | None = None  # to decode a repetition only once
        self._loop = asyncio.get_running_loop()
        self._interval = SILENCE / _SILENCE_STEPS
        self._heard_at = self._loop.time()
        self._timer: asyncio.TimerHandle | None = None  # None before `run`

    async def run(self) -> None:
        """Return at the end of the connection. Raise TimeoutError after SILENCE, and the errors of invalid data."""
        self._set_timer(self._heard_at)
        self._reader.take = self._take
        try:
            # This loop gets only the data that has arrived before, and gets it without a pause, so the order is kept.
            while data := await self._reader.read(MAX_MESSAGE_SIZE):
                self._take(data)
        finally:
            self._reader.take = None
            if self._timer is not None:
                self._timer.cancel()

    def _take(self, data: bytes) -> bool:
        """Process arriving data, as `Reader.take`. An error is passed to `run`, because the caller is the transport."""
        self._heard_at = self._loop.time()
        # Replace a timer that is due soon: that costs less than its wake-up.
        if self._timer is not None and self._timer.when() < self._heard_at + self._interval / 2:
            self._timer.cancel()
            self._set_timer(self._heard_at)
        self._buffer += data
        try:
            self._parse()
            self._on_end_of_data()
        except Exception as error:
            self._fail(error)
        return True

    def _parse(self) -> None:
        buffer = self._buffer
        while len(buffer) >= _LENGTH:
            size = int.from_bytes(buffer[:_LENGTH])
            if size > MAX_MESSAGE_SIZE:
                raise ValueError("too long")
            end = _LENGTH + size
            if len(buffer) < end:
                return
            data = buffer[_LENGTH:end]
            del buffer[:end]
            self._on_message(self._decode(data))

    def _decode(self, data: bytearray) -> Message:
        if self._last_short is not None:
            last_data, last_message = self._last_short
            if data == last_data:
                return last_message.copy()
        message = json.loads(data.decode())
        if not isinstance(message, dict) or not isinstance(message.get("type"), str):
            raise ValueError("no message")
        if len(data) < _SHORT:
            self._last_short = data, message.copy()
        return message

    def _set_timer(self, since: float, steps_left: int = _SILENCE_STEPS) -> None:
        self._timer = self._loop.call_at(since + self._interval, self._on_timeout, since, steps_left - 1)

    def _on_timeout(self, since: float, steps_left: int) -> None:
        """Begin again if data has arrived since the timer was set. Otherwise, count one step of SILENCE."""
        if self._heard_at > since:
            self._set_timer(self._heard_at)
        elif steps_left:
            self._set_timer(self._loop.time(), steps_left)
        else:
            self._fail(TimeoutError())

    def _fail(self, error: Exception) -> None:
        self._reader.take = None
        self._reader.set_exception(error)
