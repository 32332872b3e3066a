"""Forwards one direction of a stream."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from functools import partial
from time import monotonic
from typing import Any, Protocol

from litefs_django._litefs.replication.connection import CHUNK
from litefs_django._litefs.system.stream_reader import Reader

# Seconds after the call of `read` in which data may bypass it. `read` can have a timeout, so it needs data regularly.
_BYPASS = 0.1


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
