"""Saving transactions when the lease changes. tests/cluster/raft/test_raft.py has real nodes."""

import asyncio
import itertools
import json
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from litefs_django.cluster.peers.peers import Peers
from litefs_django.cluster.raft.rules.state import HeldLease, StartPositions, State
from litefs_django.cluster.replication import unreplicated
from litefs_django.cluster.replication.unreplicated_saver import FOLLOWED, OWN_START, UnreplicatedSaver
from litefs_django.litefs.positions import Position
from tests.unit.cluster.replication.test_unreplicated import ltx_file, position, write_ltx

SAVING = 0.2  # seconds


def state(grant: int, txid: int, *earlier: tuple[int, int]) -> State:
    """Return a state in which the other node holds the lease since `txid`. `earlier` are its grants before that."""
    lease = HeldLease(session=f"s{grant}", node="other", value="{}", ttl=3.0, grant=grant)
    starts = [
        StartPositions(grant=it, node="other", positions={"a": str(position(at))})
        for it, at in (*earlier, (grant, txid))
    ]
    return State(grants=grant, lease=lease, starts=tuple(starts))


def fake_nodes(here: Callable[[], Mapping[str, Position]], there: Callable[[], Mapping[str, Position]]) -> Peers:
    """Return clients of both nodes that answer with these positions. Real nodes cannot be stopped at such moments."""
    clients = {
        name: SimpleNamespace(info=lambda: SimpleNamespace(primary="other"), positions=positions)
        for name, positions in (("this", here), ("other", there))
    }
    return cast(Peers, SimpleNamespace(client=lambda name, timeout: clients[name]))


async def wait_followed(unreplicated_saver: UnreplicatedSaver, grant: int) -> None:
    """Try to replicate, as LiteFS does, and wait until the comparison is finished."""
    while not unreplicated_saver.try_to_follow(grant):
        await asyncio.sleep(0.01)
    await asyncio.gather(*unreplicated_saver._tasks)


def follow(
    data_path: Path, state: State, here: Callable[[], Position], there: Callable[[], Position]
) -> UnreplicatedSaver:
    """Follow the other node until the comparison is finished."""

    async def run() -> UnreplicatedSaver:
        nodes = fake_nodes(lambda: {"a": here()}, lambda: {"a": there()})
        unreplicated_saver = UnreplicatedSaver("this", data_path, data_path / "lease", nodes, lambda grant: None)
        unreplicated_saver.on_change(state)
        await wait_followed(unreplicated_saver, state.grants)
        return unreplicated_saver

    return asyncio.run(run())


async def test_lease_changes_while_files_are_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for txid in range(1, 6):
        write_ltx(tmp_path, "a", txid)
    has_begun, save = threading.Event(), unreplicated.save

    def save_slowly(*args: Any, **kwargs: Any) -> list[Path]:
        if not has_begun.is_set():
            has_begun.set()
            threading.Event().wait(SAVING)
        return save(*args, **kwargs)

    monkeypatch.setattr(unreplicated, "save", save_slowly)
    nodes = fake_nodes(lambda: {"a": position(5)}, lambda: {"a": position(5)})
    unreplicated_saver = UnreplicatedSaver("this", tmp_path, tmp_path / "lease", nodes, lambda grant: None)
    unreplicated_saver.on_change(state(1, txid=2))
    unreplicated_saver.try_to_follow(1)
    await asyncio.to_thread(has_begun.wait)
    unreplicated_saver.on_change(state(2, txid=5))
    await wait_followed(unreplicated_saver, 2)
    assert unreplicated.find(tmp_path) == []
    assert "Unreplicated" not in caplog.text


@pytest.fixture
def was_primary(tmp_path: Path) -> Path:
    """A node that became the primary at 2, and committed 4 and 5, which the other node does not have."""
    for txid in range(1, 6):
        write_ltx(tmp_path, "a", txid)
    directory = tmp_path / "lease"
    directory.mkdir()
    (directory / OWN_START).write_text(json.dumps({"version": 1, "grants": 0, "positions": {"a": str(position(2))}}))
    return tmp_path


def follow_from_3(data_path: Path, here: Callable[[], Position], there: Callable[[], Position]) -> None:
    """Follow the other node, which became the primary at 3, until the comparison is finished."""
    follow(data_path, state(1, txid=3), here, there)
    assert not (data_path / "lease" / OWN_START).exists()


def test_copy_is_recognised_under_constant_writes(was_primary: Path) -> None:
    """The two positions are read one after the other, and are never equal."""
    txids = itertools.count(20, 10)

    def here() -> Position:
        txid = next(txids)
        write_ltx(was_primary, "a", 4, history=1)
        write_ltx(was_primary, "a", 5, history=1)
        for each in range(6, txid + 1):
            write_ltx(was_primary, "a", each, history=1)
        return position(txid, 1)

    follow_from_3(was_primary, here, lambda: position(next(txids) - 9, 1))
    assert [(it.first, it.last) for it in unreplicated.find(was_primary)] == [(4, 5)]


def test_primary_that_is_behind_proves_nothing(was_primary: Path) -> None:
    """Its position is still in this node's old history."""
    heres = iter([position(5)] * 3 + [position(6, 1)])

    def here() -> Position:
        at = next(heres)
        if at.txid == 6:
            for txid in (4, 5, 6):
                write_ltx(was_primary, "a", txid, history=1, before=int(txid > 4))
        return at

    theres = iter([position(3)] * 2 + [position(6, 1)] * 2)
    follow_from_3(was_primary, here, lambda: next(theres))
    assert [(it.first, it.last) for it in unreplicated.find(was_primary)] == [(4, 5)]


async def test_history_without_unreplicated_transactions(was_primary: Path) -> None:
    """The new primary has everything, so reads on this node need not wait."""
    nodes = fake_nodes(lambda: {"a": position(5)}, lambda: {"a": position(4)})
    histories: list[int] = []
    unreplicated_saver = UnreplicatedSaver("this", was_primary, was_primary / "lease", nodes, histories.append)
    unreplicated_saver.on_change(state(1, txid=5))
    while not unreplicated_saver.try_to_follow(1):
        assert histories == []
        await asyncio.sleep(0.01)
    assert histories == [1]


async def test_history_after_a_restart_before_the_database_is_replaced(was_primary: Path) -> None:
    (was_primary / "lease" / OWN_START).unlink()  # a replica that is ahead
    nodes = fake_nodes(lambda: {"a": position(5)}, lambda: {"a": position(3)})
    histories: list[int] = []
    for _ in range(2):
        unreplicated_saver = UnreplicatedSaver("this", was_primary, was_primary / "lease", nodes, histories.append)
        unreplicated_saver.on_change(state(1, txid=3))
        while not unreplicated_saver.try_to_follow(1):
            await asyncio.sleep(0.01)
        assert histories == []


async def test_database_is_copied_once_litefs_tries_to_replicate(was_primary: Path) -> None:
    """Until then some of its data may be only in the WAL, and LiteFS may apply more transactions."""
    database, complete = was_primary / "dbs" / "a" / "database", b"\1" * 100
    nodes = fake_nodes(lambda: {"a": position(5)}, lambda: {"a": position(3)})
    histories: list[int] = []
    unreplicated_saver = UnreplicatedSaver("this", was_primary, was_primary / "lease", nodes, histories.append)
    unreplicated_saver.on_change(state(1, txid=3))
    await asyncio.sleep(SAVING)
    write_ltx(was_primary, "a", 6)
    database.write_bytes(complete)
    while not unreplicated_saver.try_to_follow(1):
        await asyncio.sleep(0.01)
    assert histories == [], "LiteFS has not replaced the database yet"
    (found,) = unreplicated.find(was_primary)
    assert (found.first, found.last) == (4, 6)
    assert found.copy
    assert Path(found.copy).read_bytes() == complete


def start(grant: int, node: str = "other", **flags: bool) -> StartPositions:
    """Return a start at 3 that has each acknowledged write, unless the flags differ."""
    sure = {"is_synchronous": True, "has_all_acknowledged": True}
    return StartPositions(
        grant=grant, node=node, session=f"s{grant}", positions={"a": str(position(3))}, **sure | flags
    )


def rejoin(data_path: Path, *starts: StartPositions) -> UnreplicatedSaver:
    """Follow the last of these grants, in which other transactions have the TXIDs 4 and 5."""

    def here() -> Position:
        for txid in (4, 5):
            write_ltx(data_path, "a", txid, history=1, before=int(txid > 4))
        return position(5, 1)

    (data_path / "dbs" / "a" / "database").write_bytes(bytes(100))
    return follow(data_path, replace(state(starts[-1].grant, txid=3), starts=starts), here, lambda: position(5, 1))


async def save_and_die(data_path: Path, *starts: StartPositions) -> None:
    """Save for the last of these grants, and end before LiteFS has replaced the database."""
    nodes = fake_nodes(lambda: {"a": position(5)}, lambda: {"a": position(3)})
    unreplicated_saver = UnreplicatedSaver("this", data_path, data_path / "lease", nodes, lambda grant: None)
    unreplicated_saver.on_change(replace(state(starts[-1].grant, txid=3), starts=starts))
    while not unreplicated_saver.try_to_follow(starts[-1].grant):
        await asyncio.sleep(0.01)


def reported(data_path: Path) -> list[tuple[int, int]]:
    return [(it.first, it.last) for it in unreplicated.find(data_path)]


def test_unacknowledged_transactions_are_kept_but_not_reported(
    was_primary: Path, caplog: pytest.LogCaptureFixture
) -> None:
    starts = (start(1, "this", has_all_acknowledged=False), start(2), start(3))
    committed = [ltx_file(was_primary, "a", txid).read_bytes() for txid in (4, 5)]
    asyncio.run(save_and_die(was_primary, *starts))
    assert reported(was_primary) == []
    with caplog.at_level("INFO"):
        unreplicated_saver = rejoin(was_primary, *starts)
    assert reported(was_primary) == unreplicated.dismiss(was_primary) == []
    files = sorted(path for path in (was_primary / unreplicated.DIRECTORY).rglob("*") if path.is_file())
    assert [file.read_bytes() for file in files] == committed, "the database is not copied"
    assert [record.levelname for record in caplog.records] == ["INFO"]
    assert unreplicated_saver.last_followed() == "s3/3", "later grants need not compare them"


@pytest.mark.parametrize(
    "starts",
    [
        pytest.param([start(1, "this"), start(2, has_all_acknowledged=False)], id="next primary"),
        pytest.param([start(1, "this"), start(2, has_all_acknowledged=False), start(3)], id="primary in between"),
        pytest.param([start(1, "this"), start(2), start(3, has_all_acknowledged=False)], id="later primary"),
        pytest.param([start(1, "this", is_synchronous=False), start(2)], id="commits did not wait"),
        pytest.param([start(1), start(2)], id="own grant is forgotten"),
    ],
)
def test_transactions_are_reported_in_doubt(was_primary: Path, starts: list[StartPositions]) -> None:
    rejoin(was_primary, *starts)
    (found,) = unreplicated.find(was_primary)
    assert (found.first, found.last) == (4, 5)
    assert found.copy


@pytest.mark.parametrize(("session", "expected"), [("s1", []), ("before all nodes restarted", [(4, 5)])])
def test_a_replica_judges_by_the_grant_that_it_followed(
    was_primary: Path, session: str, expected: list[tuple[int, int]]
) -> None:
    (was_primary / "lease" / OWN_START).unlink()
    (was_primary / "lease" / FOLLOWED).write_text(json.dumps({"version": 1, "session": session, "grant": 1}))
    rejoin(was_primary, start(1, "third"), start(2))
    assert reported(was_primary) == expected


def test_a_later_grant_does_not_end_a_doubt(was_primary: Path) -> None:
    (was_primary / "lease" / OWN_START).unlink()
    starts = (start(1, "third"), start(2, has_all_acknowledged=False), start(3))
    asyncio.run(save_and_die(was_primary, *starts[:2]))
    rejoin(was_primary, *starts)
    assert reported(was_primary) == [(4, 5)]


@pytest.fixture
def saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The arguments of each call of `save`, which does nothing."""
    calls: list[Any] = []

    def save(data_path: Path, files: object, last_shared_txids: object, **kwargs: object) -> list[Path]:
        calls.append(last_shared_txids)
        return []

    monkeypatch.setattr(unreplicated, "save", save)
    (tmp_path / "lease").mkdir()
    return calls


def test_restart_under_the_same_grant_saves_nothing(tmp_path: Path, saved: list[Any]) -> None:
    """Otherwise tens of thousands of files from a busy primary would be linked and compared."""
    write_ltx(tmp_path, "a", 2)

    def restart(grant: int) -> None:
        unreplicated_saver = follow(tmp_path, state(grant, txid=2), lambda: position(2), lambda: position(2))
        assert unreplicated_saver.try_to_follow(grant)

    restart(1)
    for txid in (3, 4):
        write_ltx(tmp_path, "a", txid)
    restart(1)
    assert saved == [{"a": 2}]
    (tmp_path / "lease" / FOLLOWED).write_text("cut sh")
    restart(1)
    restart(2)
    assert saved == [{"a": 2}] * 3


def test_replica_saves_what_a_primary_in_between_did_not_have(tmp_path: Path, saved: list[Any]) -> None:
    for txid in range(1, 6):
        write_ltx(tmp_path, "a", txid)
    for each in (state(2, 5, (1, 2)), state(4, 9, (1, 2), (2, 5), (3, 3))):
        follow(tmp_path, each, lambda: position(5), lambda: position(5))
    assert saved == [{"a": 5}, {"a": 3}]
