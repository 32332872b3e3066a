"""Forwarding under ASGI: threads, and visitors that leave."""

import asyncio
import socket
import threading
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from typing import Any

import pytest
from asgiref.sync import ThreadSensitiveContext

from litefs_django.forwarding.wire import file_responses, http_client, http_response
from litefs_django.forwarding.wire.transport import OutgoingRequest, close_resources
from tests.unit.forwarding.wire.test_clients import in_memory

STREAM = b"HTTP/1.1 200 OK\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n"
STREAMS = 200


class Primary:
    """A listening socket, whose connections the test serves."""

    def __init__(self, listener: socket.socket, stack: AsyncExitStack) -> None:
        self._listener = listener
        self._stack = stack

    async def forward(self, body: bytes = b"") -> AsyncIterator[bytes]:
        url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        options: Any = {"headers": [], "body": in_memory(body), "timeout": 600, "connect_timeout": 600}
        async with ThreadSensitiveContext():  # as in Django's ASGIHandler
            response = await http_client.asend(OutgoingRequest(url=url, method="POST", target="/", **options))
        self._stack.callback(close_resources, response)
        file_responses.read_while_sending(response)
        return aiter(response)

    async def accept(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Return the next connection, after the head of its request."""
        connection, _ = await asyncio.get_running_loop().sock_accept(self._listener)
        reader, writer = await asyncio.open_connection(sock=connection)
        self._stack.enter_context(closing(writer))
        await reader.readuntil(b"\r\n\r\n")
        return reader, writer

    async def open_stream(self) -> tuple[AsyncIterator[bytes], asyncio.StreamWriter]:
        forwarding = asyncio.create_task(self.forward())
        _, writer = await self.accept()
        writer.write(STREAM)
        parts = await forwarding
        assert await anext(parts) == b"first"
        return parts, writer


@asynccontextmanager
async def running_primary() -> AsyncIterator[Primary]:
    async with asyncio.timeout(60), AsyncExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.setblocking(False)
        yield Primary(listener, stack)


async def rest_of(parts: AsyncIterator[bytes]) -> bytes:
    return b"".join([part async for part in parts])


async def test_streams_wait_without_threads() -> None:
    async with running_primary() as primary:
        streams = [await primary.open_stream() for _ in range(STREAMS)]
        threads = threading.active_count()
        reads = [asyncio.create_task(rest_of(parts)) for parts, _ in streams]

        # Another request is forwarded meanwhile.
        parts, writer = await primary.open_stream()
        writer.write(b"0\r\n\r\n")
        assert await rest_of(parts) == b""
        assert threading.active_count() <= threads + 2

        for _, writer in streams:
            writer.write(b"4\r\nlast\r\n0\r\n\r\n")
        assert await asyncio.gather(*reads) == [b"last"] * STREAMS


async def test_a_quick_stream_does_not_block_the_loop() -> None:
    async with running_primary() as primary:
        parts, writer = await primary.open_stream()
        for _ in range(3):
            writer.write(b"1\r\nx\r\n")
            other = asyncio.create_task(asyncio.Event().wait())
            other.cancel()
            assert await anext(parts) == b"x"
            assert other.done()


@pytest.mark.parametrize("size", [0, 30 << 20], ids=["waiting", "sending"])
async def test_the_visitor_leaves_before_the_response(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    monkeypatch.setattr(http_response, "CHECK_INTERVAL", 0.01)
    async with running_primary() as primary:
        forwarding = asyncio.create_task(primary.forward(bytes(size)))
        reader, _ = await primary.accept()
        forwarding.cancel()
        await asyncio.wait([forwarding])
        assert len(await reader.read()) <= size // 2


async def test_a_response_after_the_visitor_has_left_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_response, "CHECK_INTERVAL", 600)
    async with running_primary() as primary:
        forwarding = asyncio.create_task(primary.forward())
        reader, writer = await primary.accept()
        forwarding.cancel()
        writer.write(STREAM)
        await asyncio.wait([forwarding])
        with suppress(ConnectionResetError):
            assert await reader.read() == b""


async def test_a_burst_leaves_few_connections_open(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_client, "_MAX_UNUSED", 2)
    monkeypatch.setattr(http_client, "_pool", pool := http_client._Pool())
    async with running_primary() as primary:
        requests = [(asyncio.create_task(primary.forward()), *await primary.accept()) for _ in range(3)]
        for forwarding, _, writer in requests:
            writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
            await forwarding
        (key,) = pool._idle
        kept = len(pool._idle[key])
        pool._close_older(key, 0)
        assert kept == 2
        assert [await reader.read() for _, reader, _ in requests] == [b""] * 3
