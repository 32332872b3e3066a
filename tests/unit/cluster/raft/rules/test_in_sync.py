"""The record of the in-sync nodes: its rules, its file, and the comparison of positions."""

import asyncio
import json
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest

from litefs_django.cluster.raft.follower_watch import MAX_LAG, FollowerWatch
from litefs_django.cluster.raft.in_sync_tracker import InSyncFile, InSyncTracker
from litefs_django.cluster.raft.local_member import LocalMember
from litefs_django.cluster.raft.rules.in_sync import NO_RECORD, InSync, Receipt, newest
from litefs_django.cluster.raft.rules.member_list import MemberList
from litefs_django.litefs.positions import Position, parse_positions
from tests.unit.cluster.raft.in_sync_model import MISTAKES, Limits, search

SETTLED = {"db": f"{5:016x}/{'a' * 16}"}


def at(txid: int, letter: str = "a") -> dict[str, Position]:
    """Return the positions of one database."""
    return {"db": Position(txid, letter * 16)}


RECORD = InSync(version=3, nodes=("web1", "web2"), settled=SETTLED, out_of_sync_since={"web3": 1.0})


@pytest.mark.slow
@pytest.mark.parametrize("limits", [Limits(transactions=2, grants=2, lost_disks=0), Limits(witness=True, grants=2)])
def test_no_order_of_events_loses_an_agreed_transaction(limits: Limits) -> None:
    count, way = search(limits)
    assert not way
    assert count > 10_000


@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_search_notices_each_mistake(mistake: str) -> None:
    assert search(Limits(transactions=2, grants=2), mistake)[1]


def test_who_may_become_the_primary() -> None:
    assert RECORD.allows("web1", at(5))
    assert RECORD.allows("web2", at(7, "c"))
    assert not RECORD.allows("web2", at(4)), "its disk was restored from an older copy"
    assert not RECORD.allows("web2", at(5, "b")), "it has another history"
    assert not RECORD.allows("web2", {}), "its disk was emptied"
    assert not RECORD.allows("web2", None), "LiteFS has not reported its positions yet"
    assert not RECORD.allows("web3", at(7))


def test_after_an_orderly_stop_only_nodes_with_everything_may_become_the_primary() -> None:
    stopped = RECORD.stopped("web1", {"db": str(at(7)["db"])})
    assert stopped.allows("web1", at(8)), "a last commit ended while the positions were read"
    assert not stopped.allows("web1", at(6))
    assert not stopped.allows("web2", at(6))
    assert stopped.allows("web3", at(7))
    granted = stopped.granted("web3")
    assert granted.nodes == ("web1", "web3")
    assert not granted.allows("web2", at(7))
    assert granted.version > stopped.version > RECORD.version


WITH_STANDBYS = InSync(nodes=("web1", "web2", "web3"), receivers={"web2": "a", "web3": "b"})


def test_standbys_remain_in_the_record_after_an_orderly_stop() -> None:
    stopped = WITH_STANDBYS.stopped("web1", {"db": str(at(7)["db"])}, confirmed=at(6))
    for record in (stopped, stopped.granted("web1"), stopped.granted("web4")):
        assert record.allows("web2", at(6), Receipt("a", at(6))), "7 was not acknowledged"
        assert not record.allows("web2", at(6), Receipt("a", at(7)))
        assert not record.allows("web2", at(5), Receipt("a", at(5))), "an old image"
        assert not record.allows("web1", at(5)), "an old image"
        assert not record.allows("web5", at(6))
    assert stopped.allows("web2", at(7), Receipt("", {}, is_damaged=True)), "it needs no spool"


def test_complete_nodes_enter_the_record_with_the_next_primary() -> None:
    copies = {"web2": at(5), "web3": at(5), "web4": at(5, "b"), "web5": at(6)}
    assert RECORD.with_complete(copies) is RECORD
    stopped = RECORD.stopped("web1", SETTLED)
    proposed = stopped.with_complete(copies)
    assert newest(stopped, proposed).granted("web1").nodes == ("web1", "web2", "web3")
    assert not proposed.out_of_sync_since


DOUBT = "may lack the last transactions that web1"


def test_refusal_with_a_damaged_spool() -> None:
    record = InSync(nodes=("web1", "web2"), receivers={"web2": "a"})
    assert record.refusal("web2", received=Receipt("", {}, is_damaged=True)) == (
        f"its spool is damaged, so it {DOUBT} has written. Start web1. If that data "
        "is lost for good, run manage.py litefs_promote NODE --accept-data-loss"
    )


@pytest.mark.parametrize(
    ("record", "node", "expected"),
    [
        (WITH_STANDBYS, "web4", f"it {DOUBT} or web2 or web3 has written. Start web1 or web2 or web3."),
        (WITH_STANDBYS, "web3", f"it has lost its spool, and {DOUBT} or web2 has written. Start web1 or web2."),
        (WITH_STANDBYS, "web2", "its disk lacks data that it had before. Start web1 or web3."),
        (RECORD, "web1", "its disk lacks data that it had before. Start web2."),
        (RECORD, "web3", f"it fell behind at 1970-01-01 00:00:01 UTC, and {DOUBT} or web2 has written. Start web1 or"),
        (RECORD.stopped("web1", SETTLED), "web2", "its data differs from what web1 had when it stopped. Start web1."),
    ],
)
def test_refusal_says_only_what_is_known(record: InSync, node: str, expected: str) -> None:
    assert record.refusal(node, received=Receipt("a", {})).startswith(expected)


def test_newest_record_is_valid() -> None:
    other = InSync(version=3, nodes=("web3",))
    assert newest(NO_RECORD, RECORD, other) is RECORD


def test_a_majority_of_those_that_stored_the_record_must_be_known(tmp_path: Path) -> None:
    """A node with a new disk connects, but does not know the newest record."""
    names = ("web1", "web2", "web3")
    member = LocalMember("web1", names, ttl=3.0, directory=tmp_path)
    new = replace(member.hello(), in_sync=NO_RECORD, member_list=MemberList(names=names, version=1))
    member.on_hello("web2", new)
    member.reports.stored_record = replace(RECORD, stored_by=names)
    assert member.reports.missing_members == ["web2", "web3"]
    newer = replace(RECORD, version=4, stored_by=names)
    member.on_hello("web3", replace(new, in_sync=newer))
    assert member.reports.missing_members == []
    assert member.in_sync == newer
    assert member.reports.find_storing(NO_RECORD) == names


@pytest.mark.parametrize("fixed_primary", [None, "web1"])
def test_the_first_election_waits_for_all_nodes(tmp_path: Path, fixed_primary: str | None) -> None:
    """Without a record, any node may have the newest data."""
    names = ("web1", "web2", "web3")
    member = LocalMember("web1", names, ttl=3.0, directory=tmp_path, fixed_primary=fixed_primary)
    hello = replace(member.hello(), member_list=MemberList(names=names, version=1))
    member.on_hello("web2", hello)
    assert member.reports.is_first_election
    assert member.reports.missing_members == ["web3"]
    member.on_other_version("web3", hello)
    assert member.reports.missing_members == ["web3"]
    member.on_hello("web3", hello)
    assert member.reports.missing_members == [], "it has returned with an upgrade"
    member.on_hello("web3", replace(hello, in_sync=RECORD))
    assert not member.reports.is_first_election


def restart_with_standby(
    directory: Path, nodes: tuple[str, ...] = ("web1", "web2", "web3"), **options: Any
) -> LocalMember:
    member = LocalMember("web1", nodes, ttl=3.0, directory=directory, **options)
    member.reports.stored_record = InSync(version=1, nodes=("web1", "web2"), receivers={"web2": "spool"})
    return member


def test_a_fixed_primary_needs_its_standby_after_a_start(tmp_path: Path) -> None:
    member = restart_with_standby(tmp_path, fixed_primary="web1")
    member.on_hello("web3", member.hello())
    assert member.reports.absent_standbys == ["web2"], "another replica can lack acknowledged writes"
    member.on_hello("web2", member.hello())
    assert member.reports.absent_standbys == []


def test_an_admin_can_start_a_fixed_primary_without_its_standby(tmp_path: Path) -> None:
    member = restart_with_standby(tmp_path, fixed_primary="web1")
    member.reports.accept_data_loss()
    assert member.reports.absent_standbys == []
    assert restart_with_standby(tmp_path, fixed_primary="web1", is_bootstrap=True).reports.absent_standbys == []
    assert restart_with_standby(tmp_path, ("web1", "web3"), fixed_primary="web1").reports.absent_standbys == []


def test_an_elected_primary_needs_a_majority_and_not_its_standby(tmp_path: Path) -> None:
    assert restart_with_standby(tmp_path).reports.absent_standbys == []


def test_bootstrap_waits_for_no_node(tmp_path: Path) -> None:
    member = LocalMember("web1", ("web1", "web2"), ttl=3.0, directory=tmp_path, is_bootstrap=True, fixed_primary="web1")
    assert member.reports.is_first_election, "of the nodes that are there, the most advanced one must win"
    assert member.reports.missing_members == []


def test_file_survives_a_restart(tmp_path: Path) -> None:
    file = InSyncFile(tmp_path)
    assert file.record == NO_RECORD
    file.write(RECORD)
    assert InSyncFile(tmp_path).record == RECORD
    assert InSync.read(json.loads(json.dumps(asdict(RECORD)))) == RECORD


@pytest.mark.parametrize("content", ["", "[]", "{}", '{"version": 1, "nodes": 1}'])
def test_damaged_file_counts_as_none(tmp_path: Path, content: str, caplog: pytest.LogCaptureFixture) -> None:
    file = InSyncFile(tmp_path)
    file.path.write_text(content)
    assert InSyncFile(tmp_path).record == NO_RECORD
    assert f"Cannot read {file.path}" in caplog.text


def test_lag_is_the_age_of_the_newest_position_that_a_node_has(tmp_path: Path) -> None:
    watch = FollowerWatch(tmp_path, 100.0)
    watch.observe(at(5), {"web2": at(5)}, 100.0)
    assert watch.lag("web2") == watch.lag("web3") == 0.0
    watch.observe(at(6), {}, 101.0)
    watch.observe(at(7), {"web3": at(7)}, 102.0)
    assert (watch.lag("web2"), watch.lag("web3")) == (2.0, 0.0)
    assert watch.common(["web2", "web3"], parse_positions(SETTLED)) == at(5)
    assert watch.common(["web3"], parse_positions(SETTLED)) == at(7)
    # Nothing is written any more, so the node that is away has everything again once it is back.
    watch.observe(at(7), {"web2": at(7)}, 102.0 + 2 * MAX_LAG)
    assert watch.lag("web2") == 0.0


def test_a_new_primary_gives_the_others_time_to_report_its_first_position(tmp_path: Path) -> None:
    """Their reports are up to a second old, and each failover would leave a busy cluster with one node in sync."""
    ltx = tmp_path / "dbs" / "db" / "ltx" / f"{5:016x}-{5:016x}.ltx"
    ltx.parent.mkdir(parents=True)
    ltx.write_bytes(bytes.fromhex("a" * 16) + bytes(8))  # LiteFS's trailer
    watch = FollowerWatch(tmp_path, 100.0)
    watch.observe(at(6), {"web2": at(5)}, 100.0)
    assert not watch.is_current("web2")
    watch.observe(at(7), {"web2": at(5)}, 101.0)
    assert watch.lag("web2") == 1.0
    assert watch.common(["web2"], parse_positions(SETTLED)) == at(5), (
        "it has not reached any of this primary's positions yet"
    )


def test_position_of_another_history_does_not_count(tmp_path: Path) -> None:
    watch = FollowerWatch(tmp_path, 100.0)
    watch.observe(at(5), {"web2": at(6, "b"), "web3": {}}, 101.0)
    assert not watch.is_current("web2")
    assert not watch.is_current("web3")
    assert watch.lag("web2") == 1.0


def test_record_after_synchronous_mode_was_switched_off(tmp_path: Path) -> None:
    member = LocalMember("web1", ("web1",), ttl=3.0, directory=tmp_path)
    records = []

    async def update(record: InSync) -> bool:
        records.append(record)
        return True

    keeper = InSyncTracker(
        member,
        member.nodes,
        directory=tmp_path,
        data_path=tmp_path,
        read_positions=lambda name: at(5),
        is_primary=lambda: True,
        update=update,
    )
    try:
        member.reports.stored_record = InSync(
            version=3, nodes=("web1", "web2"), receivers={"web2": "07"}, alone_since=1.0
        )
        asyncio.run(asyncio.wait_for(keeper.run(), 0.5))
    except TimeoutError:
        pass
    assert (records[0].nodes, records[0].receivers, records[0].alone_since) == (("web1",), {}, 0.0)


def test_refusal_with_connected_nodes() -> None:
    refusal = InSync(nodes=("web1", "web2")).refusal("web3", ["web2", "web4"])
    assert "Start web1. If" in refusal


@pytest.mark.parametrize("record", [WITH_STANDBYS, RECORD, RECORD.stopped("web4", SETTLED)])
def test_no_advice_to_lose_data_while_a_node_may_have_it(record: InSync) -> None:
    refusal = record.refusal("web4", ["web2"], hopeful=["web2"])
    assert refusal.endswith("Wait for web2 to take over. If that does not happen, see the log there")
    assert "accept-data-loss" not in refusal


def test_a_new_term_outranks_versions_that_only_a_lost_node_has_stored() -> None:
    first = RECORD.in_term(4)
    lost = replace(first, version=first.version + 1000)
    assert RECORD.in_term(5).version > lost.version
    assert lost.in_term(4) == lost
    # A node that was given up may have seen later terms than the survivors.
    accepted = first.after_data_loss("web2")
    assert accepted.in_term(5).version > accepted.version > RECORD.in_term(10**6).version
    assert NO_RECORD.in_term(5) == NO_RECORD


@pytest.mark.parametrize(("members", "needed"), [(1, 1), (2, 1), (3, 2), (4, 2), (5, 3)])
def test_a_record_is_stored_once_each_majority_has_it(tmp_path: Path, members: int, needed: int) -> None:
    names = tuple(f"web{number}" for number in range(1, members + 1))
    member = LocalMember("web1", names, ttl=3.0, directory=tmp_path)
    member._file.update(member_list=MemberList(names=names, version=1))
    old = replace(member.hello(), in_sync=replace(RECORD, version=2))
    member.peers = dict.fromkeys(names[1:], old)
    assert not member.reports.is_stored(3)
    member.reports.stored_record = RECORD
    for count, name in enumerate([*names[1:], ""], start=1):
        assert member.reports.is_stored(3) is (count >= needed)
        member.peers[name] = replace(old, in_sync=RECORD)
