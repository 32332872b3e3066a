"""The outcome of a former primary's last commits."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from litefs_django.cluster.raft.rules.state import StartPositions, State
from litefs_django.cluster.standby.outcomes import GrantOutcome, OutcomeTracker, grant_id, read_outcomes
from litefs_django.litefs.positions import Position
from litefs_django.litefs.transaction_files import file_name

OWN = "a" * 16
OTHER = "b" * 16


def start(grant: int, txid: int, checksum: str = OWN, *, is_confirmed: bool = True) -> StartPositions:
    positions = {"db": str(Position(txid, checksum))}
    return StartPositions(grant=grant, node="web", positions=positions, session="s", is_confirmed=is_confirmed)


@pytest.mark.parametrize(
    ("later", "verdicts"),
    [
        pytest.param([], [None, None], id="no successor"),
        pytest.param([start(2, 12, is_confirmed=False)], [None, None], id="its standby may lack them"),
        pytest.param([start(2, 10, is_confirmed=False)], [None, None], id="this node may still return with them"),
        pytest.param([start(2, 12)], [True, True], id="it has all"),
        pytest.param([start(2, 11)], [True, False], id="it has one"),
        pytest.param([start(2, 10), start(3, 12)], [False, False], id="the first confirmed one decides"),
        pytest.param([start(2, 12, is_confirmed=False), start(3, 11)], [True, False], id="a second one has less"),
        pytest.param([start(2, 11, is_confirmed=False), start(3, 12)], [True, None], id="an equal change in between"),
        pytest.param([start(2, 11, OTHER)], [None, False], id="another history"),
        pytest.param([start(3, 12)], [None, None], id="a start is missing"),
    ],
)
def test_verdicts(later: list[StartPositions], verdicts: list[bool | None]) -> None:
    """This node has committed 11 and 12 in grant 1."""
    outcome = GrantOutcome(compared=1).after([start(1, 10), *later], lambda name, at: at.checksum == OWN)
    assert [outcome.is_saved("db", txid) for txid in (11, 12)] == verdicts
    assert outcome.is_saved("new", 1) is None


class Node:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.state = State(starts=(start(1, 10),))

    def write(self, txid: int, checksum: str) -> None:
        file = self.directory / "dbs/db/ltx" / file_name(txid)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(bytes.fromhex(checksum) + bytes(8))

    @asynccontextmanager
    async def running(self) -> AsyncIterator[OutcomeTracker]:
        tracker = OutcomeTracker(self.directory, self.directory, lambda: self.state)
        task = asyncio.create_task(tracker.run())
        yield tracker
        task.cancel()

    async def apply(self, tracker: OutcomeTracker, later: StartPositions) -> GrantOutcome | None:
        self.state = State(starts=(self.state.starts[0], later))
        tracker.on_change()
        async with asyncio.timeout(10):
            while tracker._seen != self.state.starts:
                await asyncio.sleep(0.001)
        return read_outcomes(self.directory).get(grant_id(start(1, 10)))


@pytest.mark.parametrize(("checksum", "is_saved"), [(OWN, True), (OTHER, None)])
async def test_compares_before_replication_and_only_once(tmp_path: Path, checksum: str, is_saved: bool | None) -> None:
    node = Node(tmp_path)
    node.write(11, OWN)
    async with node.running() as tracker:
        assert tracker.has_compared(2), "this node has never been the primary"
        tracker.begin(start(1, 10))
        assert not tracker.has_compared(2)
        await node.apply(tracker, start(2, 11, checksum, is_confirmed=False))
        assert tracker.has_compared(2)
    node.write(11, checksum)
    async with node.running() as restarted:
        outcome = await node.apply(restarted, start(2, 11, checksum))
    assert outcome is not None
    assert outcome.is_settled
    assert outcome.is_saved("db", 11) is is_saved


async def test_grants_of_a_restarted_cluster_decide_nothing(tmp_path: Path) -> None:
    node = Node(tmp_path)
    async with node.running() as tracker:
        tracker.begin(start(1, 10))
        node.state = State(starts=(replace(start(1, 11), session="new"),))
        assert await node.apply(tracker, start(2, 10)) == GrantOutcome(compared=1)
        assert tracker.has_compared(2)
