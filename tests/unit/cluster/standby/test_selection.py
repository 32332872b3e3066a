"""The primary's choice of its standby, and what commits wait for."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from litefs_django.cluster.raft.local_member import LocalMember
from litefs_django.cluster.raft.rules.in_sync import NO_RECORD, InSync
from litefs_django.cluster.raft.rules.member_list import MemberList
from litefs_django.cluster.raft.rules.state import StartPositions
from litefs_django.cluster.standby import confirmations, selection
from litefs_django.cluster.standby.confirmations import Confirmations
from litefs_django.cluster.standby.received_file import ReceivedFile, ReceivedFileWriter, State
from litefs_django.cluster.standby.selection import Standby
from litefs_django.litefs.positions import Position
from tests.unit.simulated_time import now, runner

__all__ = ["runner"]  # a fixture

NAMES = ("web1", "web2", "web3")
FIVE = (*NAMES, "web4", "web5")
TTL = 1.3


@pytest.fixture(autouse=True)
def _simulated_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selection, "monotonic", now)
    monkeypatch.setattr(confirmations, "monotonic", now)


class Primary:
    """web1 as the primary with grant 1, without LiteFS: the test sets its position and the other nodes' messages."""

    def __init__(
        self,
        directory: Path,
        *,
        is_strict: bool = False,
        names: Sequence[str] = NAMES,
        fixed_primary: str | None = None,
        candidates: Sequence[str] = (),
    ) -> None:
        self.names = tuple(names)
        self.member = LocalMember("web1", names, ttl=TTL, directory=directory / "raft", fixed_primary=fixed_primary)
        self.record = NO_RECORD
        self.proposed: list[InSync] = []  # while Raft is stalled
        self.is_raft_stalled = False
        self.applies_after_read = False  # as a step in a thread can
        self.txid = 5
        self.stored_version = math.inf  # of the record on a majority of the disks
        self.confirmed_starts: list[int] = []
        self.lags: dict[str, float] = {}
        writer = ReceivedFileWriter(directory)
        self.file = ReceivedFile(directory)
        self.member.reports.is_stored = lambda version: version <= self.stored_version
        self.standby = Standby(
            self.member,
            Confirmations(self.member, set(names[1:]), writer, is_strict, self._records, candidates),
            update=self._update,
            confirm_start=self._confirm_start,
            read_positions=lambda: {"db": Position(self.txid, "a" * 16)} if self.txid else {},
            lag=lambda name: self.lags.get(name, 0.0),
        )
        self.standby.begin(1)

    def _records(self) -> list[InSync]:
        records = [self.record, *self.proposed]
        if self.applies_after_read:
            self.record, self.proposed = records[-1], []
        return records

    async def _update(self, record: InSync) -> bool:
        assert record.version > self.record.version
        if self.is_raft_stalled:
            self.proposed.append(record)
            return False
        self.record = record
        return True

    async def _confirm_start(self, start: StartPositions) -> None:
        self.confirmed_starts.append(start.grant)

    def connect(self, *names: str) -> None:
        """Connect exactly these nodes."""
        for name in self.names[1:]:
            if name in names:
                member_list = MemberList(names=self.names, version=1)
                hello = replace(self.member.hello(), member_list=member_list, in_sync=NO_RECORD, copies={})
                self.member.on_hello(name, hello)
            else:
                self.member.on_disconnect(name)
        self.standby.on_change()

    def set_reading(self, name: str, *, is_reading: bool) -> None:
        self.member.peers[name] = replace(self.member.peers[name], waits_for_readers=is_reading)
        self.standby.on_change()

    def confirm(self, name: str, txid: int, *, id: str = "x", grant: int = 1, is_slow: bool = False) -> None:
        positions = {"db": str(Position(txid, "a" * 16))} if txid else {}
        self.standby.on_message(name, {"id": id, "grant": grant, "positions": positions, "is_slow": is_slow})

    async def wait(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(30):
            while not condition():
                await asyncio.sleep(0.01)

    async def wait_for_record(self, *nodes: str) -> None:
        await self.wait(lambda: self.record.nodes == nodes)


@asynccontextmanager
async def primary(directory: Path, connected: Sequence[str] = NAMES[1:], **options: Any) -> AsyncIterator[Primary]:
    made = Primary(directory, **options)
    task = asyncio.create_task(made.standby.run())
    try:
        made.connect(*connected)
        yield made
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
        made.member._raft.destroy()


async def test_a_commit_waits_for_the_standby(tmp_path: Path) -> None:
    async with primary(tmp_path) as web1:
        assert not web1.file.has_received("db", 5), "any node may become the primary, and none has it"
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        assert web1.record.receivers == {"web2": "x"}
        assert web1.file.has_received("db", 5)
        web1.confirm("web3", 6)
        assert not web1.file.has_received("db", 6), "web3 is not the standby"
        web1.confirm("web2", 6)
        assert web1.file.has_received("db", 6)
        assert not web1.file.has_received("other", 1)
        web1.confirm("web2", 6, id="")
        assert web1.standby.confirmations.confirmed == {"db": Position(6, "a" * 16)}, (
            "it remains after the stream's end"
        )
        web1.standby.begin(2)
        assert web1.standby.confirmations.confirmed == {}


async def test_a_replica_of_a_fixed_primary_becomes_its_standby(tmp_path: Path) -> None:
    async with primary(tmp_path, fixed_primary="web1") as web1:
        assert web1.member.member_list.names == ("web1",)
        await asyncio.sleep(TTL / 4)
        assert not web1.file.has_received("db", 5)
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        assert web1.record.receivers == {"web2": "x"}
        assert web1.file.has_received("db", 5)
        assert not web1.file.has_received("db", 6)
        assert web1.standby.confirmations.possible_standbys() == ["web2", "web3"]


async def test_a_cluster_without_databases_has_a_standby(tmp_path: Path) -> None:
    async with primary(tmp_path) as web1:
        web1.txid = 0
        web1.confirm("web2", 0)
        await web1.wait_for_record("web1", "web2")


async def test_a_node_that_lacks_transactions_does_not_become_the_standby(tmp_path: Path) -> None:
    async with primary(tmp_path, ["web2"]) as web1:
        web1.confirm("web2", 4)
        await asyncio.sleep(0.7)
        assert web1.record == NO_RECORD
        assert web1.file.state() is State.WAITING
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")


async def test_the_standby_fails(tmp_path: Path) -> None:
    async with primary(tmp_path) as web1:
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        web1.confirm("web3", 5)
        web1.connect("web3")
        await web1.wait_for_record("web1", "web3")
        web1.txid = 6
        web1.confirm("web2", 6)
        assert not web1.file.has_received("db", 6)
        web1.connect()
        await web1.wait_for_record("web1")
        assert web1.record.alone_since
        await web1.wait(lambda: web1.file.has_received("db", 6))
        web1.connect("web2")
        web1.confirm("web2", 6)
        await web1.wait_for_record("web1", "web2")
        assert not web1.record.alone_since
        assert not web1.file.has_received("db", 7)


async def test_the_standby_is_silent(tmp_path: Path) -> None:
    """Its connection is open, but LiteFS there does not read."""
    async with primary(tmp_path, ["web2"]) as web1:
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        await web1.wait_for_record("web1")
        assert web1.file.state() is State.ALONE


@pytest.mark.parametrize("lag", [2.95, 10.0], ids=["third measurement comes early", "long"])
async def test_a_long_read_on_the_standby(tmp_path: Path, lag: float) -> None:
    async with primary(tmp_path) as web1:
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        web1.lags["web2"] = lag
        await asyncio.sleep(0.5)
        assert web1.record.nodes == ("web1", "web2"), "there is no better one"
        web1.confirm("web3", 5)
        await web1.wait_for_record("web1", "web3")
        web1.confirm("web2", 5)
        web1.lags.clear()
        await asyncio.sleep(0.5)
        assert web1.record.nodes == ("web1", "web3")


async def test_the_standby_remains_if_a_better_one_cannot_enter(tmp_path: Path) -> None:
    async with primary(tmp_path) as web1:
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        web1.lags["web2"] = 10.0
        for _ in range(25):
            web1.confirm("web2", 5)
            web1.confirm("web3", 4)
            await asyncio.sleep(TTL / 10)
            assert web1.record.nodes == ("web1", "web2")


async def test_a_node_that_never_has_everything_does_not_block_writes(tmp_path: Path) -> None:
    async with primary(tmp_path, ["web2"]) as web1:
        async with asyncio.timeout(30):
            while web1.record.nodes != ("web1",):
                web1.confirm("web2", 4)
                await asyncio.sleep(0.1)
        assert web1.file.state() is State.ALONE


async def test_strict(tmp_path: Path) -> None:
    async with primary(tmp_path, ["web2"], is_strict=True) as web1:
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        web1.connect()
        await web1.wait(lambda: web1.file.state() is State.REFUSING)
        assert web1.record.nodes == ("web1", "web2"), "web2 may take over"
        web1.connect("web2")
        web1.confirm("web2", 5, id="y")
        await web1.wait(lambda: web1.record.receivers == {"web2": "y"})
        await web1.wait(lambda: web1.file.state() is State.WAITING)


@pytest.mark.parametrize("fixed_primary", [None, "web1"])
async def test_it_never_saves_alone_beside_two_replicas(tmp_path: Path, fixed_primary: str | None) -> None:
    async with primary(tmp_path, candidates=NAMES[1:], fixed_primary=fixed_primary) as web1:
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        web1.connect("web3")
        await web1.wait(lambda: web1.file.state() is not State.WAITING)
        assert web1.file.seconds_refusing() is not None
        assert web1.record.nodes == ("web1", "web2"), "web2 may still take over"
        assert not web1.file.has_received("db", 6)
        web1.txid = 6
        web1.confirm("web3", 6)
        await web1.wait(lambda: web1.file.has_received("db", 6) and web1.file.seconds_refusing() is None)


@pytest.mark.parametrize("excluded_by", ["settings", "its hello"])
async def test_it_saves_alone_if_only_one_node_could_be_its_standby(tmp_path: Path, excluded_by: str) -> None:
    async with primary(tmp_path, ["web3"], candidates=["web2"] if excluded_by == "settings" else NAMES[1:]) as web1:
        web1.member.peers["web3"] = replace(web1.member.peers["web3"], priority=0)
        await web1.wait(lambda: web1.file.state() is State.ALONE)


async def test_a_record_of_a_lone_primary_no_longer_counts(tmp_path: Path) -> None:
    async with primary(tmp_path, ["web2"], candidates=NAMES[1:]) as web1:
        web1.record = InSync(version=3, nodes=("web1",), alone_since=1.0)
        await web1.wait(lambda: web1.file.state() is State.REFUSING)
        assert not web1.file.has_received("db", 5)


async def test_the_start_is_confirmed_once_the_standby_has_it(tmp_path: Path) -> None:
    async with primary(tmp_path) as web1:
        positions = {"db": str(Position(5, "a" * 16)), "empty": str(Position(0, "0" * 16))}
        start = StartPositions(grant=1, node="web1", positions=positions)
        web1.member._raft.state = replace(web1.member.state, starts=(start,))
        web1.record = InSync(version=3, nodes=("web1", "web2"), receivers={"web2": "x"})
        web1.confirm("web2", 4)
        web1.confirm("web3", 5)
        await asyncio.sleep(TTL / 2)
        assert not web1.confirmed_starts
        web1.confirm("web2", 5)
        await web1.wait(lambda: web1.confirmed_starts[:1] == [1])


async def test_a_node_that_has_lost_data_does_not_count(tmp_path: Path) -> None:
    async with primary(tmp_path) as web1:
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        web1.txid = 7
        web1.confirm("web2", 7, id="y")
        assert not web1.file.has_received("db", 7), "it could not become the primary now"
        await web1.wait(lambda: web1.record.receivers == {"web2": "y"})
        await web1.wait(lambda: web1.file.has_received("db", 7))


async def test_confirmations_belong_to_a_grant(tmp_path: Path) -> None:
    async with primary(tmp_path) as web1:
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        web1.standby.begin(0)
        assert web1.file.has_received("db", 5), "a commit that still waits learns it"
        assert web1.file.grant() == 1
        web1.standby.begin(3)
        assert web1.file.grant() == 3
        assert not web1.file.has_received("db", 5)
        web1.confirm("web2", 5, grant=1)
        assert not web1.file.has_received("db", 5)
        web1.confirm("web2", 5, grant=3)
        assert web1.file.has_received("db", 5)


async def test_strict_after_the_last_primary_has_stopped(tmp_path: Path) -> None:
    """Only this node may become the primary. It still needs another one."""
    async with primary(tmp_path, ["web2"], is_strict=True) as web1:
        web1.record = InSync(version=3, nodes=("web1",))
        await asyncio.sleep(0.3)
        assert web1.file.state() is State.WAITING
        await web1.wait(lambda: web1.file.state() is State.REFUSING)


async def test_the_primary_starts_alone(tmp_path: Path) -> None:
    async with primary(tmp_path, []) as web1:
        web1.record = InSync(version=3, nodes=("web1",), out_of_sync_since={"web2": 1.0, "web3": 2.0})
        await web1.wait(lambda: web1.record.alone_since > 0)
        web1.connect("web2")
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        assert web1.record.out_of_sync_since == {"web3": 2.0}


async def test_a_primary_that_returns_after_its_stop_waits_for_a_standby(tmp_path: Path) -> None:
    """The record names only this node, but the replicas are about to follow it."""
    async with primary(tmp_path) as web1:
        web1.record = InSync(version=3, nodes=("web1",))
        web1.set_reading("web2", is_reading=True)
        await asyncio.sleep(10 * TTL)
        assert not web1.file.has_received("db", 5)
        assert web1.member.hello().awaited == ("web2", "web3")
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        assert web1.file.has_received("db", 5)


async def test_a_primary_that_returns_after_its_stop_does_not_wait_for_long(tmp_path: Path) -> None:
    async with primary(tmp_path) as web1:
        web1.record = InSync(version=3, nodes=("web1",))
        await asyncio.sleep(2 * TTL)
        assert web1.file.state() is State.ALONE


async def test_five_nodes_have_two_standbys(tmp_path: Path) -> None:
    async with primary(tmp_path, FIVE[1:], names=FIVE) as web1:
        for name in ("web2", "web3"):
            web1.confirm(name, 5)
        await web1.wait_for_record("web1", "web2", "web3")
        web1.txid = 7
        for name, txid in (("web2", 6), ("web3", 7), ("web4", 7)):
            web1.confirm(name, txid)
        assert web1.file.has_received("db", 6)
        assert not web1.file.has_received("db", 7)
        # A standby that remains need not have what has not been acknowledged.
        web1.connect("web2", "web4")
        await web1.wait_for_record("web1", "web2", "web4")
        assert web1.record.settled == {"db": str(Position(6, "a" * 16))}
        assert not web1.file.has_received("db", 7)
        web1.connect("web4")
        await web1.wait_for_record("web1", "web4")
        await web1.wait(lambda: web1.file.has_received("db", 7))


async def test_an_idle_node_rarely_checks(tmp_path: Path) -> None:
    async with primary(tmp_path) as web1:
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        await asyncio.sleep(0.3)
        assert (web1.standby._seconds_until_check() or 0) > 1
        web1.standby.begin(0)
        assert web1.standby._seconds_until_check() is None


async def test_the_next_standby_is_awaited_at_once(tmp_path: Path) -> None:
    async with primary(tmp_path) as web1:
        web1.member._distances.measured = {"web2": 0.0, "web3": 0.0}
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        web1.confirm("web3", 4)
        await web1.wait(lambda: web1.member.hello().unawaited == ("web3",))
        web1.connect("web3")
        await web1.wait(lambda: web1.standby._is_waiting)
        assert web1.member.hello().unawaited == ()


async def test_nothing_is_acknowledged_before_a_majority_has_stored_the_record(tmp_path: Path) -> None:
    """After a power cut, the previous standby could win with the previous record."""
    async with primary(tmp_path) as web1:
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        web1.stored_version = web1.record.version
        web1.record = replace(web1.record, version=web1.record.version + 1)
        web1.confirm("web2", 6)
        assert web1.file.has_received("db", 6), "a record with the same nodes delays nothing"

        web1.connect("web3")
        web1.confirm("web3", 7)
        await web1.wait_for_record("web1", "web3")
        web1.confirm("web3", 8)
        assert not web1.file.has_received("db", 8)
        web1.stored_version = web1.record.version
        web1.standby.on_change()
        assert web1.file.has_received("db", 8)

        web1.connect()
        await web1.wait_for_record("web1")
        await asyncio.sleep(TTL)
        assert web1.file.state() is State.WAITING
        web1.stored_version = web1.record.version
        web1.standby.on_change()
        assert web1.file.state() is State.ALONE


async def test_a_record_becomes_valid_while_a_confirmation_is_processed(tmp_path: Path) -> None:
    """The disks still have the record with web2, which lacks the write."""
    async with primary(tmp_path) as web1:
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        version = web1.stored_version = web1.record.version
        web1.proposed = [replace(web1.record, version=version + 1, nodes=("web1", "web3"), receivers={"web3": "x"})]
        web1.applies_after_read = True
        web1.confirm("web3", 6)
        assert not web1.file.has_received("db", 6)


async def test_a_cut_off_primary_does_not_blame_the_disks(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with primary(tmp_path) as web1:
        web1.member._file.update(member_list=MemberList(names=NAMES, version=1))
        web1.stored_version = 0
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        web1.is_raft_stalled = True
        web1.connect()
        await asyncio.sleep(10 * TTL)
        web1.connect("web2")
        await asyncio.sleep(TTL)
        assert "Check the disks" not in caplog.text
        await asyncio.sleep(10 * TTL)
        assert caplog.text.count("Check the disks") == 1


async def test_a_change_and_its_reversal_become_valid_at_once(tmp_path: Path) -> None:
    """Another node may have stored the first of them, whose standby lacks the next writes."""
    async with primary(tmp_path) as web1:
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        web1.stored_version = web1.record.version
        web1.is_raft_stalled = True
        web1.connect("web3")
        web1.confirm("web3", 5)
        await web1.wait(lambda: bool(web1.proposed))
        web1.connect("web2")
        web1.confirm("web2", 5)
        await web1.wait(lambda: web1.proposed[-1].nodes == ("web1", "web2"))
        web1.record = web1.proposed[-1]
        web1.proposed.clear()
        web1.confirm("web2", 6)
        assert not web1.file.has_received("db", 6)
        web1.stored_version = web1.record.version
        web1.standby.on_change()
        assert web1.file.has_received("db", 6)


async def test_a_replica_that_waits_for_readers_is_no_reason_to_write_alone(tmp_path: Path) -> None:
    async with primary(tmp_path) as web1:
        web1.set_reading("web2", is_reading=True)
        await asyncio.sleep(100 * TTL)
        assert web1.record is NO_RECORD
        assert web1.member.hello().awaited == ("web2", "web3")
        web1.set_reading("web2", is_reading=False)
        await web1.wait_for_record("web1")
        await web1.wait(lambda: not web1.member.hello().awaited)


async def test_five_nodes_wait_for_a_second_standby_with_readers(tmp_path: Path) -> None:
    async with primary(tmp_path, connected=FIVE[1:], names=FIVE) as web1:
        web1.set_reading("web3", is_reading=True)
        for _ in range(10):
            web1.confirm("web2", 5)
            await asyncio.sleep(TTL)
        assert web1.record is NO_RECORD
        web1.confirm("web3", 5)
        await web1.wait_for_record("web1", "web2", "web3")


async def test_a_standby_with_a_slow_disk_is_replaced(tmp_path: Path) -> None:
    async with primary(tmp_path) as web1:
        web1.confirm("web2", 5)
        await web1.wait_for_record("web1", "web2")
        web1.confirm("web3", 5)
        web1.confirm("web2", 5, is_slow=True)
        await web1.wait_for_record("web1", "web3")
