"""Two connected relays for tests. `python -m tests.support.relays NAME MEMBERS PORT` runs one relay in a process.

The process reads commands from stdin: `holder NAME` sets the holder of the lease, `cut NAME` cuts the streams to a
member. It answers each command with its local addresses as JSON.
"""

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Self

from litefs_django.cluster.peers.certificates import issue
from litefs_django.cluster.replication.relay import Relay
from tests.support.machine import ROOT, SECRET, free_ports

Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


async def no_raft(member: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """For relays of nodes without a lease process."""


async def no_litefs(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """For relays that replicate nothing."""


class Relays:
    """The relays of `web1`, which connects, and of `web2`, which holds the lease and whose LiteFS is `serve`."""

    def __init__(self, asking: Relay, answering: Relay, members: dict[str, str], holders: dict[str, str]) -> None:
        self.asking = asking
        self.answering = answering
        self.members = members
        # The holder of the lease according to each of the two.
        self.holders = holders
        self.writers: list[asyncio.StreamWriter] = []

    async def connect(
        self, address: tuple[str, int] | None = None
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect as the LiteFS of web1."""
        reader, writer = await asyncio.open_connection(*(address or self.asking.addresses["web2"]))
        self.writers.append(writer)
        return reader, writer

    @property
    def address(self) -> tuple[str, int]:
        """The address of web2's relay."""
        host, _, port = self.members["web2"].rpartition(":")
        return host, int(port)


@asynccontextmanager
async def relays(
    serve: Serve,
    *,
    silence: float = 60.0,
    secrets: tuple[Sequence[str], Sequence[str]] = ((SECRET,), (SECRET,)),
    host: str = "127.0.0.1",
    control: Path = Path("/nonexistent"),
    **options: Any,
) -> AsyncIterator[Relays]:
    """Run both relays, and a server in the place of LiteFS."""
    members = {f"web{number}": f"{host}:{port}" for number, port in enumerate(free_ports(2), start=1)}
    holders = {"web1": "web2", "web2": "web2"}
    async with AsyncExitStack() as stack:
        litefs = await asyncio.start_server(_closing(serve), "127.0.0.1", 0)
        stack.callback(litefs.close)
        both = []
        for name, accepted in zip(members, secrets, strict=True):
            relay = Relay(
                issue(name, tuple(accepted)),
                members,
                litefs=litefs.sockets[0].getsockname(),
                control=control,
                holds=lambda member, name=name: holders[name] == member,
                serve_raft=no_raft,
                silence=silence,
                **options,
            )
            await relay.start()
            stack.push_async_callback(relay.close)
            both.append(relay)
        found = Relays(both[0], both[1], members, holders)
        yield found
        for writer in found.writers:
            writer.transport.abort()


def _closing(serve: Serve) -> Serve:
    async def run(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await serve(reader, writer)
        except OSError, asyncio.CancelledError:
            pass
        finally:
            writer.transport.abort() if writer.is_closing() else writer.close()

    return run


class RelayProcess:
    """A relay in a process, which runs while the context lasts."""

    def __init__(self, name: str, members: dict[str, str], litefs_port: int) -> None:
        self._arguments = [name, json.dumps(members), str(litefs_port)]
        self.addresses: dict[str, tuple[str, int]] = {}

    def __enter__(self) -> Self:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.support.relays", *self._arguments],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.addresses = {name: (host, port) for name, (host, port) in self.tell("holder", "").items()}
        return self

    def __exit__(self, *error: object) -> None:
        self._process.communicate()  # it ends when stdin is closed
        assert error[0] or self._process.returncode == 0

    @property
    def pid(self) -> int:
        return self._process.pid

    def tell(self, command: str, name: str) -> Any:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{command} {name}\n")
        self._process.stdin.flush()
        return json.loads(self._process.stdout.readline())


async def _run(name: str, members: dict[str, str], litefs_port: int) -> None:
    holder = ""
    relay = Relay(
        issue(name, (SECRET,)),
        members,
        litefs=("127.0.0.1", litefs_port),
        control=Path("/nonexistent"),
        holds=lambda member: member == holder,
        serve_raft=no_raft,
    )
    await relay.start()
    while line := await asyncio.to_thread(sys.stdin.readline):
        command, told = line.rstrip("\n").split(" ")
        if command == "holder":
            holder = told
        else:
            relay.cut(told)
        sys.stdout.write(json.dumps(relay.addresses) + "\n")
        sys.stdout.flush()
    await relay.close()


if __name__ == "__main__":
    asyncio.run(_run(sys.argv[1], json.loads(sys.argv[2]), int(sys.argv[3])))
