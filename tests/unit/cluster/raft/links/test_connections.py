"""Connections to slow and malicious members."""

import asyncio
import json
import pickle
import socket
import ssl
from collections.abc import Iterator
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from litefs_django.cluster.peers.certificates import issue
from litefs_django.cluster.raft.links import connections
from litefs_django.cluster.raft.links.connections import NodeConnections
from litefs_django.cluster.raft.links.hello import Hello
from litefs_django.cluster.raft.rules.member_list import NO_MEMBERS
from litefs_django.cluster.raft.rules.state import SetClusterId, encode
from litefs_django.cluster.replication.connection import accept
from litefs_django.system.mutual_tls import RAFT
from tests.support.machine import SECRET, free_ports, wait_until
from tests.unit.cluster.raft.members import TTL, UNREADABLE_SNAPSHOT, Member


def frame(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


HELLO = frame(b'{"type": "hello"}')


class Leader:
    """A malicious web2, which has the secret and is the leader in term 9."""

    def __init__(self, member: Member) -> None:
        host, _, port = member.options["addresses"][member.name].rpartition(":")
        context = issue("web2", (SECRET,)).client_context(RAFT)
        self._connection = context.wrap_socket(socket.create_connection((host, int(port)), 60))
        self._hello = Hello(
            nodes=list(member.options["addresses"]),
            member_list=NO_MEMBERS,
            ttl=TTL,
            cluster_id="",
            term=9,
            has_vote_record=True,
        )

    def close(self) -> None:
        self._connection.close()

    def send(self, data: bytes) -> None:
        self._connection.sendall(frame(data))

    def append(self, **message: Any) -> None:
        """Send a part of the log. Send a hello before it, because the member ignores other messages until then."""
        for each in (asdict(self._hello), {"type": "append_entries", "term": 9, "commit_index": 9, **message}):
            self.send(json.dumps(each).encode())

    def wait_closed(self) -> None:
        try:
            while self._connection.recv(65536):
                pass
        except ConnectionError, ssl.SSLError:
            pass


@pytest.fixture
def member(tmp_path: Path) -> Iterator[Member]:
    ports = free_ports(2)
    found = Member("web1", {f"web{number}": f"127.0.0.1:{port}" for number, port in enumerate(ports, 1)}, tmp_path)
    found.start()
    found.status()
    yield found
    found.kill()


class Harmful:
    """Creates a file when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return Path.touch, (self._path,)


@pytest.mark.slow
def test_member_cannot_run_code(member: Member, tmp_path: Path) -> None:
    """PySyncObj would unpickle messages, log entries, parts of entries, and snapshots."""
    path = tmp_path / "ran"
    pickled = pickle.dumps(Harmful(path), 0)
    with closing(Leader(member)) as leader:
        leader.send(pickled)
        leader.wait_closed()
    start = {"prevLogIdx": 1, "prevLogTerm": 0}
    entries = [("\0" + pickled.decode(), 2, 9), (encode(SetClusterId(cluster_id="LFSC1")), 3, 9)]
    with closing(Leader(member)) as leader:
        leader.append(**start, transmission="start", data="")
        leader.append(**start, transmission="finish", data=pickled.decode())
        leader.append(**start, entries=entries)
        wait_until(lambda: member.status()["cluster_id"], "the entries are applied", context=member.log.read_text)
        leader.append(serialized=(pickled.decode(), True, True))
        assert member.wait() == 1
    assert UNREADABLE_SNAPSHOT in member.log.read_text()
    assert not path.exists()


def test_later_release(member: Member) -> None:
    """A later release of the same wire version may add fields."""
    with closing(Leader(member)) as leader:
        leader.send(json.dumps({**asdict(leader._hello), "new": True}).encode())
        leader.append(prevLogIdx=1, prevLogTerm=0, entries=[(encode(SetClusterId(cluster_id="LFSC1")), 2, 9)])
        wait_until(lambda: member.status()["cluster_id"], "it is accepted", context=member.log.read_text)
        assert "web2" in member.status()["reachable"]
    assert "invalid message" not in member.log.read_text()


async def test_slow_member_does_not_fill_the_memory() -> None:
    found = NodeConnections("web1", ["web2"], wake=lambda: None)
    running = asyncio.create_task(found.run(connect=lambda member: asyncio.Event().wait()))
    own, other = socket.socketpair()
    with other:
        reader, writer = await accept(own)
        other.sendall(HELLO)
        serving = asyncio.create_task(found.serve("web2", reader, writer))
        while not found.received:
            await asyncio.sleep(0)
        for _ in range(100):
            found.send("web2", {"type": "apply_command", "command": "x" * (1 << 20)})
            found.flush()
        assert 0 < writer.transport.get_write_buffer_size() < 3 << 20
    await serving
    await running


@pytest.mark.parametrize(
    "data",
    [
        b"",
        (connections.MAX_MESSAGE_SIZE + 1).to_bytes(4),
        b"\0\0\0\1{",
        frame(b"[]"),
        frame(b"[" * 100_000),
        frame(b'{"type": "part"}'),
    ],
)
async def test_connection_is_closed(data: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    """The member is silent, or its data is invalid."""
    monkeypatch.setattr(connections, "SILENCE", 0.1)
    found = NodeConnections("web1", ["web2"], wake=lambda: None)
    found.handlers["part"] = lambda node, message: message["missing"]
    own, other = socket.socketpair()
    with other:
        other.sendall(HELLO + data)
        await found.serve("web2", *await accept(own))
        other.setblocking(False)
        assert await asyncio.get_running_loop().sock_recv(other, 1) == b""
    assert [*found.received] == [("web2", None), ("web2", {"type": "hello"}), ("web2", None)]


async def test_connection_by_mistake_replaces_nothing() -> None:
    """A member with a wrong address in its NODES connects to this one, and ends the connection."""
    found = NodeConnections("web1", ["web2"], wake=lambda: None)
    own, other = socket.socketpair()
    by_mistake, closed = socket.socketpair()
    with other:
        other.sendall(HELLO)
        serving = asyncio.create_task(found.serve("web2", *await accept(own)))
        while not found.received:
            await asyncio.sleep(0)
        closed.close()
        await found.serve("web2", *await accept(by_mistake))
        assert not serving.done()
        assert len(found.received) == 2
    await serving
