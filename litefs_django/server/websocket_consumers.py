"""Closes the WebSockets of the primary before it hands over its role, so that their consumers can still save."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from uvicorn.protocols.utils import ClientDisconnected

from litefs_django import node
from litefs_django.forwarding.running import left_running
from litefs_django.ipc.unfinished_requests import Kind, RunningRequest

Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Site = Callable[[Message, Receive, Send], Awaitable[None]]

RESTART = 1012  # the close code after which a client should connect again

_INTERVAL = 0.1  # seconds between two looks at the gate
_LAST_MESSAGES = 1.0  # seconds after the close in which a consumer's messages are dropped


class Consumers:
    """The consumers of one process. They share one lock, because a descriptor for each would halve their number."""

    def __init__(self, run_path: Path) -> None:
        self._run_path = run_path
        self._connections: set[_Connection] = set()
        # Both exist while there are connections, and until the watch has noticed their end.
        self._running: RunningRequest | None = None
        self._watch: asyncio.Task[None] | None = None

    async def run(self, site: Site, scope: Message, receive: Receive, send: Send) -> bool:
        """Run the site's consumer. Return False without that if this node is giving up the role."""
        with suppress(OSError):  # litefs_run is not running
            self._count()
        if self._must_close():
            return False
        connection = _Connection(send)
        self._connections.add(connection)
        left_running.note_view("WEBSOCKET", scope["path"])
        try:
            await site(scope, receive, connection.send)
        finally:
            self._connections.remove(connection)
        return True

    def _count(self) -> None:
        if self._running is None:
            self._running = RunningRequest(self._run_path)
            self._watch = asyncio.create_task(self._close_at_change(self._running))
            self._running.count_as(Kind.SOCKET)

    def _must_close(self) -> bool:
        is_held_back = self._running is not None and self._running.is_held_back(Kind.SOCKET)
        return is_held_back or node.other_holder() is not None

    async def _close_at_change(self, running: RunningRequest) -> None:
        with closing(running):
            try:
                while self._connections:
                    if self._must_close():
                        for connection in self._connections:
                            connection.close_soon()
                    await asyncio.sleep(_INTERVAL)  # a lock has no event
            finally:
                self._running = None


class _Connection:
    """Passes a consumer's messages on. After `close_soon`, the consumer receives "websocket.disconnect"."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._is_open = False
        self._closing: asyncio.Task[None] | None = None
        self._closed_at = 0.0

    async def send(self, message: Message) -> None:
        if self._closing is not None:
            # An error could end the consumer before its cleanup. But one that only sends would never end without it.
            if time.monotonic() > self._closed_at + _LAST_MESSAGES:
                raise ClientDisconnected
            return
        self._is_open = message["type"] in ("websocket.accept", "websocket.send")
        await self._send(message)

    def close_soon(self) -> None:
        """Close the connection if it is open. A visitor who reads nothing must not delay the other connections."""
        if self._is_open and self._closing is None:
            self._closed_at = time.monotonic()
            self._closing = asyncio.create_task(self._close())

    async def _close(self) -> None:
        with suppress(OSError, RuntimeError):  # the visitor has left
            await self._send({"type": "websocket.close", "code": RESTART})
