"""The format of the messages between the nodes: JSON, after its length in four bytes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from typing import Any

from litefs_django._litefs.system.json_records import to_json
from litefs_django._litefs.system.stream_reader import Reader

# Seconds without a message after which a connection is closed. Nodes send hellos every transport.KEEPALIVE seconds.
SILENCE = 1.5
# Bytes. A longer message closes the connection.
MAX_MESSAGE_SIZE = 4 << 20

_LENGTH = 4
# Bytes. An idle leader repeats its heartbeat, and a follower its answer. Both are shorter than this, and hellos longer.
_SHORT = 200
# SILENCE is split into this many timeouts: a jump of the clock ends only one of them.
_SILENCE_STEPS = 5

Message = dict[str, Any]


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
