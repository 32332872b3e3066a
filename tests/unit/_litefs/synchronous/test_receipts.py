"""What a replica confirms to the primary, and when its earlier confirmations are no longer true."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from litefs_django._litefs.databases.positions import Position, format_positions
from litefs_django._litefs.raft.links.messages import Message
from litefs_django._litefs.raft.local_member import LocalMember
from litefs_django._litefs.raft.rules.in_sync import InSync
from litefs_django._litefs.raft.rules.state import HeldLease, State
from litefs_django._litefs.synchronous.receipts import ConnectionWatch, ReceiptSender
from tests.unit._litefs.replication.frames import READY, frame, transaction


class Incoming:
    """Ignores transactions: tests/unit/_litefs/replication/test_pending_transactions.py has the real class."""

    def set_connected(self, is_connected: bool) -> None: ...
    def add(self, database: str, txid: int) -> None: ...


def at(txid: int) -> dict[str, Position]:
    return {"db": Position(txid, "a" * 16)}


class Replica:
    """web2, which follows web1. The test sets what LiteFS has applied, and sends the primary's data."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.member = LocalMember("web2", ("web1", "web2"), ttl=3.0, directory=directory)
        self.member.peers["web1"] = replace(self.member.hello(), is_synchronous=True)
        self.member._applied.state = State(
            grants=4, lease=HeldLease(session="s", node="web1", value="", ttl=3.0, grant=4)
        )
        self.sent: list[Message] = []
        monkeypatch.setattr(self.member.connections, "send_now", lambda node, message: self.sent.append(message))
        self.applied = at(5)
        incoming: Any = Incoming()
        self.receipts = ReceiptSender(self.member, incoming, directory / "data", lambda: self.applied)

    async def connect(self, *transactions: int) -> ConnectionWatch:
        """LiteFS connects, lacks these transactions, and applies them."""
        connection = self.receipts.open_connection()
        for txid in transactions:
            self.receive(connection, txid)
        count = len(self.sent)
        connection.feed(frame(1, READY))
        if transactions:
            await asyncio.sleep(0.05)
            assert len(self.sent) == count, "LiteFS has not applied them"
            self.applied = at(transactions[-1])
        async with asyncio.timeout(30):
            while len(self.sent) == count:
                await asyncio.sleep(0.01)
        return connection

    def receive(self, connection: ConnectionWatch, txid: int) -> None:
        connection.feed(frame(1, transaction("db", txid, "a" * 16, 100)))

    @property
    def last(self) -> tuple[str, int, dict[str, str]]:
        message = self.sent[-1]
        return message["id"], message["grant"], message["positions"]


@pytest.fixture
def web2(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Replica]:
    made = Replica(tmp_path, monkeypatch)
    yield made
    made.member._raft.destroy()


async def test_confirms_what_has_arrived(web2: Replica) -> None:
    connection = await web2.connect(6, 7)
    id = web2.receipts.received.id
    assert web2.last == (id, 4, format_positions(at(7)))
    web2.receive(connection, 8)
    assert web2.last == (id, 4, format_positions(at(8))), "before LiteFS applies it"
    assert web2.receipts.received.positions == at(8)


async def test_a_new_connection(web2: Replica) -> None:
    """LiteFS may not have received everything that was confirmed."""
    connection = await web2.connect()
    id = web2.receipts.received.id
    web2.receive(connection, 6)
    connection.close()
    assert web2.last[0] == "", "the primary must not wait"
    web2.applied = at(6)
    connection = await web2.connect()
    assert web2.last == (id, 4, format_positions(at(6)))
    web2.receive(connection, 7)
    connection.close()
    assert web2.receipts.received.positions == at(7), "without 7, it must not become the primary"
    await web2.connect(7)
    assert web2.last == (id, 4, format_positions(at(7)))


async def test_another_history_is_not_confirmed(web2: Replica) -> None:
    """LiteFS has more transactions than the primary, which replaces them. The higher TXID proves nothing."""
    web2.applied = {"db": Position(9, "b" * 16)}
    connection = web2.receipts.open_connection()
    web2.receive(connection, 7)
    connection.feed(frame(1, READY))
    await asyncio.sleep(0.1)
    assert not web2.sent
    web2.applied = at(7)
    async with asyncio.timeout(30):
        while not web2.sent:
            await asyncio.sleep(0.01)
    assert web2.last[2] == format_positions(at(7))


async def test_litefs_gives_up_a_stream(web2: Replica) -> None:
    """It begins the next one on the same connection."""
    connection = await web2.connect()
    id = web2.receipts.received.id
    web2.receive(connection, 6)
    connection.feed(frame(3, transaction("db", 6, "a" * 16, 100)))
    assert web2.last[0] == "", "the primary must not wait"
    connection.feed(frame(3, READY))
    web2.applied = at(6)
    async with asyncio.timeout(30):
        while web2.last[0] != id:
            await asyncio.sleep(0.01)


async def test_without_synchronous_mode(web2: Replica) -> None:
    connection = await web2.connect()
    count = len(web2.sent)
    web2.member.peers["web1"] = replace(web2.member.peers["web1"], is_synchronous=False)
    web2.receive(connection, 6)
    connection.close()
    assert len(web2.sent) == count


async def test_an_unawaited_replica_confirms_once_it_is_needed(web2: Replica) -> None:
    connection = await web2.connect()
    hello = web2.member.peers["web1"]
    web2.member._applied.state = replace(web2.member.state, in_sync=InSync(receivers={"web3": "x"}))
    web2.member.peers = {"web1": replace(hello, unawaited=("web2",))}
    web2.receive(connection, 6)
    web2.receipts.on_change()
    assert web2.last[2] == format_positions(at(5))
    web2.member.peers = {"web1": hello}
    web2.receipts.on_change()
    assert web2.last[2] == format_positions(at(6))
