"""`pump` between real sockets."""

import asyncio
import random
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from litefs_django.cluster.replication import connection
from litefs_django.cluster.replication.connection import CHUNK, Connection, accept, pump


class Line:
    """sender -> source -> pump -> target -> receiver. It is the pump's observer, and records what `read` returns."""

    def __init__(self, sender: Connection, source: Connection, target: Connection, receiver: Connection) -> None:
        self.sender, self.source, self.target, self.receiver = sender, source, target, receiver
        self.observed = bytearray()
        self.was_read: list[bytes] = []
        self.task = asyncio.create_task(pump(source.reader, target.writer, self, self._read))

    async def _read(self, size: int) -> bytes:
        self.was_read.append(await self.source.reader.read(size))
        return self.was_read[-1]

    def feed(self, data: bytes) -> None:
        self.observed += data

    def close(self) -> None:
        raise AssertionError("The relay closes the observer.")

    async def pass_on(self, data: bytes) -> None:
        self.sender.writer.write(data)
        assert await self.receiver.reader.readexactly(len(data)) == data


@asynccontextmanager
async def line() -> AsyncIterator[Line]:
    ends = [await accept(end) for _ in range(2) for end in socket.socketpair()]
    made = Line(*ends)
    try:
        async with asyncio.timeout(30):
            await asyncio.sleep(0)
            yield made
    finally:
        made.task.cancel()
        for end in ends:
            end.cut()
        await asyncio.gather(made.task, return_exceptions=True)


@pytest.fixture(autouse=True)
def now(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    seconds = [0.0]
    monkeypatch.setattr(connection, "monotonic", lambda: seconds[0])
    return seconds


async def test_read_gets_data_only_now_and_then(now: list[float]) -> None:
    """Its timeout would otherwise cut a busy stream."""
    async with line() as it:
        for data in (b"a", b"b", b"c", b"d"):
            now[0] += 1 if data == b"c" else 0
            await it.pass_on(data)
        assert (bytes(it.observed), it.was_read) == (b"abcd", [b"c"])


async def test_a_slow_receiver_gets_all_data_in_order_from_a_limited_buffer() -> None:
    data, draw = random.Random(0).randbytes(8 << 20), random.Random(1)
    async with line() as it:
        it.sender.writer.write(data)
        it.sender.writer.write_eof()
        received = bytearray()
        while len(received) < len(data):
            received += await it.receiver.reader.read(draw.choice([1000, 20_000, CHUNK]))
            for _ in range(draw.choice([0, 0, 10])):
                await asyncio.sleep(0)
            assert it.target.writer.transport.get_write_buffer_size() <= 3 * CHUNK
        await it.task
        assert received == it.observed == data
        assert 0 < sum(map(len, it.was_read)) < len(data)


async def test_nothing_is_observed_once_the_task_is_canceled() -> None:
    """The node could confirm a transaction of a primary that has lost the lease."""
    async with line() as it:
        await it.pass_on(b"a")
        it.task.cancel()
        it.source.reader.feed_data(b"b")
        await asyncio.wait([it.task])
        it.source.reader.feed_data(b"c")
        assert it.observed == b"a"
