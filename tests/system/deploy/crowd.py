"""Visitors who arrive at a rate, whether or not earlier ones have their answers, and visitors on slow connections.

They share the cores with the machines. So one thread runs all of them, and they use idle connections again.
"""

import asyncio
import itertools
import os
import random
import socket
import ssl
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.machine import CleanedUp
from tests.support.network import enter_namespace
from tests.system.deploy.crowd_requests import (
    Transfers,
    download,
    is_set_within,
    read_body,
    read_head,
    request_head,
    upload,
)
from tests.system.deploy.machines import Machines, address
from tests.system.deploy.project import DOMAIN

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]

# More than a worker queues. Without a limit, handshakes delay this process, and each delay causes more handshakes.
MAX_CONNECTIONS = 4000
VISIT_TIMEOUT = 10.0  # seconds until a visitor gives up
# In place of a status.
GAVE_UP = 0
BROKEN = -1

_ERRORS = (OSError, asyncio.IncompleteReadError)


@dataclass
class Visit:
    """A request. `text` is that of a write; the times are those of `time.monotonic`."""

    machine: int
    text: str | None = None
    began: float = field(default_factory=time.monotonic)
    ended: float = 0.0
    status: int = GAVE_UP
    head: str = ""
    body: bytes = b""

    @property
    def seconds(self) -> float:
        return self.ended - self.began


class Crowd(CleanedUp):
    def __init__(self, machines: Machines, timeout: float = VISIT_TIMEOUT) -> None:
        self._timeout = timeout
        self._machines = machines
        self._tls = ssl.create_default_context(cafile=machines.directory / "root.pem")
        self._idle: dict[int, list[Connection]] = defaultdict(list)
        self._free_connections = asyncio.Semaphore(MAX_CONNECTIONS)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run_loop, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def _run_loop(self) -> None:
        with Path(f"/proc/{self._machines.computer}/ns/net").open("rb") as computer:
            enter_namespace(computer)
        # Visitors have their own processors. On a busy host, this thread would read its answers seconds too late.
        with suppress(PermissionError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), -15)
        self._loop.run_forever()

    def clean_up(self) -> None:
        for _, writer in itertools.chain(*self._idle.values()):
            self._loop.call_soon_threadsafe(writer.transport.abort)
        self._run(asyncio.sleep(0))
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    @contextmanager
    def _repeating(
        self, rate: float, start: Callable[[int, asyncio.Event], Coroutine[Any, Any, None]], most: int | None = None
    ) -> Iterator[None]:
        """Start tasks at this rate, and wait for them at the end. Each gets its index, and the end's event."""
        ending = asyncio.Event()

        async def repeat() -> None:
            began = time.monotonic()
            async with asyncio.TaskGroup() as tasks:
                for index in itertools.islice(itertools.count(), most):
                    if await is_set_within(ending, began + (index + random.random()) / rate - time.monotonic()):
                        return
                    tasks.create_task(start(index, ending))

        repeating = asyncio.run_coroutine_threadsafe(repeat(), self._loop)
        try:
            yield
        finally:
            self._loop.call_soon_threadsafe(ending.set)
            repeating.result()

    @contextmanager
    def arriving(
        self, rate: float, path: str, *numbers: int, writes: float = 0.0, seconds: float | None = None
    ) -> Iterator[list[Visit]]:
        """Send `rate` visitors per second to each of these machines, during the block, or only its first `seconds`.

        `writes` is the share of POST requests. Yield the visits that have ended; after the block, all have.
        """
        visits: list[Visit] = []

        async def visit(index: int, _: asyncio.Event) -> None:
            text = f"crowd-{time.monotonic_ns()}" if random.random() < writes else None
            visits.append(await self._visit(numbers[index % len(numbers)], path, text))

        rate *= len(numbers)
        with self._repeating(rate, visit, None if seconds is None else round(rate * seconds)):
            yield visits

    def open_connections(self, count: int, *numbers: int) -> None:
        """Connect to each machine beforehand: the handshakes take most of this thread's CPU time."""

        async def connect(number: int) -> None:
            reader, writer = await self._connect(number)
            writer.write(request_head("/litefs/nothing", 0))  # Caddy keeps a used connection for longer
            await read_body(reader, (await read_head(reader))[1])
            self._idle[number].append((reader, writer))

        for number in numbers * count:
            self._run(connect(number))

    def storm(self, count: int, number: int) -> tuple[int, int]:
        """Let so many visitors request a page, and keep their connections. Return how many are served, and refused."""
        served = refused = 0

        async def visit(times: int) -> None:
            nonlocal served, refused
            for _ in range(times):
                try:
                    reader, writer = await self._connect(number)
                except ConnectionError:
                    refused += 1
                    continue
                self._idle[number].append((reader, writer))
                writer.write(request_head("/static/admin/css/widgets.css", 0))
                status, head = await read_head(reader)
                await read_body(reader, head)
                served += status == 200

        async def visit_all() -> None:
            await asyncio.gather(*(visit(count // 100) for _ in range(100)))

        self._run(visit_all())
        return served, refused

    def capacity(self, number: int, path: str, at_once: int, seconds: float = 3.0) -> float:
        """Return the pages per second for so many visitors, who each wait for an answer before the next request."""

        async def rate() -> float:
            await self._visit(number, path)  # opens the connection
            began = time.monotonic()
            count = 0
            while time.monotonic() < began + seconds:
                visit = await self._visit(number, path)
                if visit.status == 200:
                    count += 1
            return count / (time.monotonic() - began)

        async def total() -> float:
            return sum(await asyncio.gather(*(rate() for _ in range(at_once))))

        return self._run(total())

    async def _visit(self, number: int, path: str, text: str | None = None) -> Visit:
        visit = Visit(number, text)
        idle = self._idle[number]
        writer = None
        body = f"text={text}" if text else ""
        try:
            async with asyncio.timeout(self._timeout), self._free_connections:
                while idle and (idle[-1][0].at_eof() or idle[-1][1].is_closing()):
                    idle.pop()[1].transport.abort()
                reader, writer = idle.pop() if idle else await self._connect(number)
                writer.write(
                    request_head(path, len(body), "Content-Type: application/x-www-form-urlencoded\r\n") + body.encode()
                )
                status, visit.head = await read_head(reader)
                visit.body = await read_body(reader, visit.head)
                visit.status = status
                if "\nconnection: close" not in visit.head:
                    idle.append((reader, writer))
                    writer = None
        except _ERRORS as error:
            visit.status = GAVE_UP if isinstance(error, TimeoutError) else BROKEN
            visit.body = repr(error).encode()
        if writer:
            writer.transport.abort()
        visit.ended = time.monotonic()
        return visit

    async def _connect(self, number: int) -> Connection:
        plain = socket.socket()
        try:
            # Otherwise this computer's buffers would take megabytes of a slow transfer.
            for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
                plain.setsockopt(socket.SOL_SOCKET, option, 1 << 16)
            plain.setblocking(False)
            await self._loop.sock_connect(plain, (address(number), 443))
        except BaseException:
            plain.close()
            raise
        return await asyncio.open_connection(sock=plain, ssl=self._tls, server_hostname=DOMAIN)

    @contextmanager
    def slow_transfers(self, number: int, count: int, *, finishing: int = 0) -> Iterator[Transfers]:
        """Begin `count` slow uploads and as many downloads, which need the file of /crowd/store/.

        After the block, the first `finishing` ones of each kind complete at full speed, and the others break off.
        """
        transfers = Transfers()

        async def transfer(index: int, ending: asyncio.Event) -> None:
            kind = download if index % 2 else upload
            finishes = index // 2 < finishing
            slow = asyncio.ensure_future(self._transfer(number, kind, index, ending, transfers))
            await ending.wait()
            with suppress(TimeoutError):
                await asyncio.wait_for(slow, 100 if finishes else 0)

        with self._repeating(100, transfer, 2 * count):
            yield transfers

    async def _transfer(
        self, number: int, kind: Callable[..., Any], index: int, ending: asyncio.Event, transfers: Transfers
    ) -> None:
        try:
            await transfers.turns.acquire()
            reader, writer = await self._connect(number)
            try:
                await kind(reader, writer, index, ending, transfers)
            finally:
                writer.transport.abort()
            transfers.completed += 1
        except (*_ERRORS, AssertionError) as error:
            transfers.turns.release()
            transfers.failures.append(f"{kind.__name__} {index}: {error!r:.200}")
