"""What a replica confirms to the primary, and when its earlier confirmations are no longer true."""

import asyncio
import errno
import os
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from litefs_django.cluster.raft.links.connections import Message
from litefs_django.cluster.raft.local_member import LocalMember
from litefs_django.cluster.raft.rules.in_sync import InSync, Receipt
from litefs_django.cluster.raft.rules.state import HeldLease, State
from litefs_django.cluster.replication.stream import WINDOW
from litefs_django.cluster.standby import receipts, safekeeping
from litefs_django.cluster.standby.receipts import ConnectionWatch, ReceiptSender
from litefs_django.cluster.standby.safekeeping import Safekeeper
from litefs_django.cluster.standby.spool import Spool
from litefs_django.litefs.positions import Position, format_positions
from litefs_django.system.event_loop import on_task_error
from tests.unit.cluster.replication.frames import HEARTBEAT, READY, frame, missing, transaction


class Incoming:
    """Ignores transactions: tests/unit/cluster/replication/test_pending_transactions.py has the real class."""

    def set_connected(self, is_connected: bool) -> None: ...
    def add(self, database: str, txid: int) -> None: ...


def at(txid: int) -> dict[str, Position]:
    return {"db": Position(txid, "a" * 16)}


async def wait(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.005)


class Replica:
    """web2, which follows web1. The test sets what LiteFS has applied, and sends the primary's data."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory = directory
        self.member = LocalMember("web2", ("web1", "web2"), ttl=3.0, directory=directory)
        self.member.peers["web1"] = replace(self.member.hello(), is_synchronous=True)
        self.member._raft.state = State(grants=4, lease=HeldLease(session="s", node="web1", value="", ttl=3.0, grant=4))
        self.sent: list[Message] = []
        monkeypatch.setattr(self.member.connections, "send_now", lambda node, message: self.sent.append(message))
        self.applied = at(5)
        self.followed = "s/4"
        self.questions = 0  # for LiteFS's positions
        self.start()

    def start(self) -> None:
        """Start the lease process."""
        incoming: Any = Incoming()
        self.spool = Spool(self.directory)
        keeper = Safekeeper(self.spool, self._read_positions, self._has_applied, lambda: self.followed)
        self.receipts = ReceiptSender(self.member, incoming, keeper)

    def _read_positions(self) -> dict[str, Position]:
        self.questions += 1
        return self.applied

    def _has_applied(self, database: str, position: Position) -> bool:
        return self.applied.get(database) == position

    async def assert_waits_for_litefs(self) -> None:
        count = len(self.sent)
        questions = self.questions
        await wait(lambda: self.questions > questions + 2)
        assert len(self.sent) == count, "LiteFS has not applied them"

    async def connect(self, *transactions: int) -> ConnectionWatch:
        """LiteFS connects, lacks these transactions, and applies them."""
        connection = self.receipts.observe_connection()
        for txid in transactions:
            self.receive(connection, txid)
        count = len(self.sent)
        connection.feed(frame(1, READY))
        if transactions:
            await self.assert_waits_for_litefs()
            self.applied = at(transactions[-1])
        await wait(lambda: len(self.sent) > count)
        return connection

    def receive(self, connection: ConnectionWatch, txid: int, size: int = 100) -> None:
        connection.feed(frame(1, transaction("db", txid, "a" * 16, size)))

    async def wait_for_confirmation(self, txid: int) -> None:
        await wait(lambda: self.sent and self.last == (self.spool.id, 4, format_positions(at(txid))))

    async def wait_for_thread(self) -> None:
        """Wait until the work that has begun is done."""
        done: list[None] = []
        self.receipts._disk.run(lambda: None, done.append)
        await wait(lambda: done)

    @property
    def last(self) -> tuple[str, int, dict[str, str]]:
        message = self.sent[-1]
        return message["id"], message["grant"], message["positions"]

    @property
    def spooled(self) -> list[int]:
        return [each.position.txid for each in Spool(self.directory).read()]


@pytest.fixture
def web2(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Replica]:
    # No message is repeated, unless a test wants that.
    monkeypatch.setattr(receipts, "_PROGRESS_INTERVAL", 1000.0)
    made = Replica(tmp_path, monkeypatch)
    yield made
    made.receipts.stream = None  # ends a wait for LiteFS
    made.spool.close()
    made.member._raft.destroy()


async def test_confirms_what_is_in_the_spool(web2: Replica) -> None:
    connection = await web2.connect(6, 7)
    assert web2.spool.id
    assert web2.last == (web2.spool.id, 4, format_positions(at(7)))
    for txid in (8, 9):
        web2.receive(connection, txid)
        assert web2.last[2] == format_positions(at(txid - 1)), "it is only in memory"
        await web2.wait_for_confirmation(txid)
    assert web2.spooled == [8, 9], "before LiteFS applies them"
    web2.applied = at(9)
    web2.receive(connection, 10)
    await web2.wait_for_confirmation(10)
    assert web2.spooled == [10]


async def test_a_restart_forgets_nothing(web2: Replica) -> None:
    web2.receive(await web2.connect(), 6)
    await web2.wait_for_confirmation(6)
    id = web2.spool.id
    web2.spool.close()
    web2.start()
    assert web2.receipts.received == Receipt(id, at(6))
    web2.spool.path.unlink()
    web2.start()
    assert web2.receipts.received == Receipt("", {})


@pytest.mark.parametrize("restarts", [True, False])
async def test_a_damaged_spool_does_not_count(web2: Replica, restarts: bool) -> None:
    connection = await web2.connect()
    for txid in (6, 7):
        web2.receive(connection, txid)
        await web2.wait_for_confirmation(txid)
    connection.close()
    id = web2.spool.id
    content = web2.spool.path.read_bytes()
    web2.spool.path.write_bytes(content[:4700] + b"damage" + content[4706:])
    web2.followed = "s/5"
    if restarts:
        web2.spool.close()
        web2.start()
    assert [each.position.txid for each in web2.spool.read()] == [6]
    await web2.receipts.review(at(6))
    assert web2.receipts.received == Receipt("", at(6 if restarts else 7), is_damaged=True)
    await web2.connect(6, 7)
    assert web2.receipts.received == Receipt(web2.spool.id, at(7))
    assert web2.spool.id not in ("", id)


@pytest.mark.parametrize("restarts", [True, False])
async def test_only_a_later_primary_replaces_what_was_confirmed(web2: Replica, restarts: bool) -> None:
    connection = await web2.connect()
    web2.receive(connection, 6)
    await web2.wait_for_confirmation(6)
    connection.close()
    if restarts:
        web2.spool.close()
        web2.start()
    await web2.receipts.review(at(4))
    assert web2.receipts.received.positions == at(6), "LiteFS has lost data"
    web2.followed = "s/5"
    for lost in ({}, at(0)):
        await web2.receipts.review(lost)
        assert web2.receipts.received.positions == at(6), "LiteFS has lost the database"
    await web2.receipts.review(at(4))
    assert web2.receipts.received == Receipt(web2.spool.id, at(4))


async def test_a_new_connection(web2: Replica) -> None:
    """LiteFS may not have received everything that was confirmed. The spool keeps that until the primary resends it."""
    connection = await web2.connect()
    web2.receive(connection, 6)
    await web2.wait_for_confirmation(6)
    connection.close()
    assert web2.last[0] == "", "the primary must not wait"
    connection = web2.receipts.observe_connection()
    web2.receive(connection, 6)
    connection.feed(frame(1, READY))
    await web2.assert_waits_for_litefs()
    assert web2.receipts.received.positions == at(6), "without 6, it must not become the primary"
    assert web2.spooled == [6]
    web2.applied = at(6)
    await web2.wait_for_confirmation(6)
    assert web2.spooled == []


@pytest.mark.parametrize("problem", ["large", "full disk"])
async def test_what_the_spool_cannot_take_is_confirmed_once_it_is_applied(
    web2: Replica, monkeypatch: pytest.MonkeyPatch, problem: str
) -> None:
    def refuse(*arguments: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    connection = await web2.connect()
    if problem == "full disk":
        monkeypatch.setattr(os, "pwrite", refuse)
    web2.receive(connection, 6, WINDOW if problem == "large" else 100)
    await web2.assert_waits_for_litefs()
    web2.applied = at(6)
    await web2.wait_for_confirmation(6)


async def test_a_disk_that_hangs_or_is_slow(web2: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receipts, "_PROGRESS_INTERVAL", 0.0)
    monkeypatch.setattr(receipts, "_HANGING", 0.0)
    monkeypatch.setattr(safekeeping, "_SLOW_WRITE", 0.0)
    connection = await web2.connect()
    works = threading.Event()
    write = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda *arguments: works.wait(30) and write(*arguments))

    def is_withdrawn() -> bool:
        connection.feed(frame(1, HEARTBEAT))
        return web2.last[0] == ""

    web2.receive(connection, 6)
    await wait(is_withdrawn)
    works.set()
    await web2.wait_for_confirmation(6)
    for txid in (7, 8):
        assert not web2.sent[-1]["is_slow"]
        web2.receive(connection, txid)
        await web2.wait_for_confirmation(txid)
    assert web2.sent[-1]["is_slow"]


async def test_an_error_in_the_thread_reaches_the_event_loop(web2: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    errors: list[BaseException] = []
    on_task_error(errors.append)
    monkeypatch.setattr(web2.spool, "clear", lambda followed: 1 / 0)
    web2.receipts.observe_connection().feed(frame(1, READY))
    await wait(lambda: errors)
    assert isinstance(errors[0], ZeroDivisionError)
    assert not web2.sent


async def test_another_history_is_not_confirmed(web2: Replica) -> None:
    """LiteFS has more transactions than the primary, which replaces them. The higher TXID proves nothing."""
    web2.applied = {"db": Position(9, "b" * 16)}
    await web2.connect(7)
    assert web2.last[2] == format_positions(at(7))


async def test_transactions_that_the_new_primary_lacks_are_not_confirmed(web2: Replica) -> None:
    """LiteFS has the primary's position in its history, and three more transactions, until it applies the snapshot."""
    web2.applied = at(12)
    await web2.connect(9)
    assert web2.last[2] == format_positions(at(9))


async def test_litefs_may_be_ahead_of_what_it_lacked(web2: Replica) -> None:
    connection = web2.receipts.observe_connection()
    web2.receive(connection, 6)
    connection.feed(frame(1, READY))
    web2.receive(connection, 7)
    web2.applied = at(7)
    await web2.wait_for_confirmation(7)


async def test_a_busy_database_does_not_hide_the_position_of_a_quiet_one(web2: Replica) -> None:
    """While LiteFS waits for a read, the stream delivers more transactions than the node remembers."""
    connection = web2.receipts.observe_connection()
    connection.feed(frame(1, transaction("quiet", 2, "a" * 16) + READY + transaction("quiet", 3, "a" * 16)))
    for txid in range(6, 5001):
        web2.receive(connection, txid)
    web2.applied = {**at(5000), "quiet": Position(3, "a" * 16)}
    await wait(lambda: web2.sent and web2.last[2] == format_positions(web2.applied))


async def test_a_database_that_the_primary_lacks_is_not_confirmed(web2: Replica) -> None:
    """The primary may create one with that name, whose first transactions would count as received."""
    web2.applied = {**at(5), "old": Position(50, "b" * 16)}
    connection = web2.receipts.observe_connection()
    connection.feed(frame(1, missing("old") + READY))
    await web2.wait_for_confirmation(5)
    connection.feed(frame(1, transaction("old", 1, "c" * 16)))
    await web2.assert_waits_for_litefs()
    web2.applied = {**at(5), "old": Position(1, "c" * 16)}
    await wait(lambda: web2.last[2] == format_positions(web2.applied))


async def test_litefs_gives_up_a_stream(web2: Replica) -> None:
    """It begins the next one on the same connection."""
    connection = await web2.connect()
    web2.receive(connection, 6)
    connection.feed(frame(3, transaction("db", 6, "a" * 16, 100)))
    assert web2.last[0] == "", "the primary must not wait"
    connection.feed(frame(3, READY))
    web2.applied = at(6)
    await web2.wait_for_confirmation(6)


async def test_without_synchronous_mode(web2: Replica) -> None:
    connection = await web2.connect()
    count = len(web2.sent)
    web2.member.peers["web1"] = replace(web2.member.peers["web1"], is_synchronous=False)
    web2.receive(connection, 6)
    connection.close()
    assert web2.receipts.arrived == at(6)
    await web2.wait_for_thread()
    assert len(web2.sent) == count
    assert web2.spooled == []


async def test_an_unawaited_replica_confirms_once_it_is_needed(web2: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receipts, "_COLLECT_UNAWAITED", 1000.0)
    connection = await web2.connect()
    hello = web2.member.peers["web1"]
    web2.member._raft.state = replace(web2.member.state, in_sync=InSync(receivers={"web3": "x"}))
    web2.member.peers = {"web1": replace(hello, unawaited=("web2",))}
    web2.receive(connection, 6)
    web2.receipts.on_change()
    await web2.wait_for_thread()
    assert web2.last[2] == format_positions(at(5))
    web2.member.peers = {"web1": hello}
    web2.receipts.on_change()
    await web2.wait_for_confirmation(6)
