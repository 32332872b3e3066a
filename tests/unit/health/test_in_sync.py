"""What the record of the in-sync nodes means. On real nodes: tests/faults/test_standby_reports.py."""

from dataclasses import asdict, replace
from datetime import UTC, datetime
from typing import Any

import pytest

from litefs_django.cluster.peers.peers import NodeReport
from litefs_django.cluster.raft.rules.in_sync import InSync
from litefs_django.conf.parse import parse_settings
from litefs_django.health.facts import Facts
from litefs_django.health.in_sync import alone_since, find_standbys, in_sync_problems, out_of_sync_times
from litefs_django.health.supervisor_status import SupervisorStatus
from litefs_django.litefs.api import NodeInfo
from litefs_django.litefs.positions import Position
from litefs_django.system.json_records import from_json
from tests.support.machine import SECRET
from tests.unit.cluster.raft.test_lease_status import FIRST, state_json

TIME = datetime(2026, 3, 14, 9, 26, 53, tzinfo=UTC)
SINCE = TIME.timestamp()


def facts(count: int, answers: dict[str, Any], **changes: Any) -> Facts:
    nodes = {f"web{number}": {"ADDRESS": f"10.0.0.{number}"} for number in range(1, count + 1)}
    settings = parse_settings(
        {"LEADER_ELECTION": "raft", "SECRET": SECRET, "NODE": "web1", "NODES": nodes, **changes}, {}
    )
    return Facts(settings, supervisors={name: from_json(SupervisorStatus, answer) for name, answer in answers.items()})


def supervisors(record: InSync, holder: str | None = "web1", **answer: Any) -> dict[str, dict[str, Any]]:
    """Return the answer of web1, which is connected only to itself."""
    lease = {
        **FIRST,
        "members": ["web1", "web2", "web3"],
        "reachable": ["web1"],
        "state": state_json(holder),
        "in_sync": asdict(record),
    }
    return {"web1": {"lease": lease, **answer}}


def messages(record: InSync, *, count: int = 3, **options: Any) -> list[str]:
    problems = list(in_sync_problems(facts(count, supervisors(record, **options))))
    assert all(problem.hint for problem in problems)
    return [problem.message for problem in problems]


def test_third_replica_is_in_sync() -> None:
    """Only one replica is the standby."""
    record = InSync(nodes=("web1", "web2"), receivers={"web2": "07"})
    found = supervisors(record)
    assert out_of_sync_times(facts(3, found)) == dict.fromkeys(("web1", "web2", "web3"))
    assert find_standbys(facts(3, found)) == ("web2",)
    assert messages(record) == []


def test_no_standby_without_a_primary() -> None:
    """Then the record names the last one, which may lack writes."""
    record = InSync(nodes=("web1", "web2"), receivers={"web2": "07"})
    assert find_standbys(facts(3, supervisors(record, holder=None))) == ()


def test_replica_that_lags() -> None:
    record = InSync(nodes=("web1", "web2"), out_of_sync_since={"web3": SINCE})
    assert out_of_sync_times(facts(3, supervisors(record))) == {"web1": None, "web2": None, "web3": TIME}


def test_unknown_record() -> None:
    for found in (supervisors(InSync()), {"web1": {"lease": None}}, {"web1": {"error": "No answer."}}):
        assert out_of_sync_times(facts(3, found)) == {}
        assert find_standbys(facts(3, found)) == ()
        assert alone_since(facts(3, found)) is None
        assert list(in_sync_problems(facts(3, found))) == []


def test_primary_writes_alone() -> None:
    record = InSync(nodes=("web1",), alone_since=SINCE)
    assert out_of_sync_times(facts(2, supervisors(record))) == {"web1": None, "web2": TIME}
    (message,) = messages(record)
    assert message.startswith("Since 2026-03-14 09:26:53 UTC, only web1 has each write.")


def test_only_node_with_data_needs_no_standby() -> None:
    record = InSync(nodes=("web1",), alone_since=SINCE)
    assert alone_since(facts(1, supervisors(record))) is None
    assert messages(record, count=1) == []


def test_refused_writes() -> None:
    record = InSync(nodes=("web1", "web2"), receivers={"web2": "07"}, out_of_sync_since={"web2": SINCE})
    (message,) = messages(record, refuses_writes=True)
    assert message.startswith("web1 refuses all writes")
    assert find_standbys(facts(3, supervisors(record, refuses_writes=True))) == ()


@pytest.mark.parametrize(
    ("holder", "expected"),
    [
        ("web1", "Only web2 is in sync, so no other node can take over if it fails."),
        (None, "No node can become the primary: no node that surely has the newest data can be reached (web2)."),
    ],
)
def test_one_node_in_sync(holder: str | None, expected: str) -> None:
    assert messages(InSync(nodes=("web2",), out_of_sync_since={"web1": SINCE}), holder=holder) == [expected]


@pytest.mark.parametrize(("candidates", "expected"), [(5, ["web1 has 1 of 2 standbys."]), (2, [])])
def test_too_few_standbys(candidates: int, expected: list[str]) -> None:
    """Other nodes cannot become the primary, for example because of their LITEFS_YML."""
    names = [f"web{number}" for number in range(1, 6)]
    found = supervisors(InSync(nodes=("web1", "web2"), receivers={"web2": "07"}))
    layout = {"members": names, "candidates": names[:candidates]}
    found["web1"]["lease"] |= {"members": names, "reachable": names, "layout": layout}
    assert [problem.message[:25] for problem in in_sync_problems(facts(5, found))] == expected


def test_a_node_that_only_reads_is_not_reported() -> None:
    """It never sends the positions from which the primary concludes that a node is in sync."""
    nodes = {f"web{number}": {"ADDRESS": f"10.0.0.{number}", "PRIORITY": int(number < 3)} for number in (1, 2, 3)}
    record = InSync(nodes=("web1", "web2"), receivers={"web2": "07"}, out_of_sync_since={"web3": SINCE})
    assert out_of_sync_times(facts(3, supervisors(record), NODES=nodes)) == {"web1": None, "web2": None}


@pytest.mark.parametrize(
    ("txid", "away", "best"), [(4, {}, "web2"), (5, {}, "web2"), (6, {}, "web1"), (6, {"web1": SINCE}, "web2")]
)
def test_advice_after_a_power_cut(txid: int, away: dict[str, float], best: str) -> None:
    """The primary web3 does not return. Its standby web2 has lost its spool, and has 5 transactions on its disk."""
    found = supervisors(InSync(nodes=("web2", "web3"), receivers={"web2": "07"}, out_of_sync_since=away), holder=None)
    found["web1"]["lease"] |= {"refusal": "it may lack transactions", "has_old_data": True}
    txids = {"web1": txid, "web2": 5}
    info = NodeInfo(is_primary=False, candidate=True, primary=None, cluster_id="c", path="")
    reports = [NodeReport(name=name, info=info, positions={"db": Position(txids[name], "a" * 16)}) for name in txids]
    (problem,) = in_sync_problems(replace(facts(3, found), reports=reports))
    assert problem.hint.startswith("Start web3. ")
    assert f"litefs_promote {best} --accept-data-loss" in problem.hint


FIXED = {"LEADER_ELECTION": "static", "PRIMARY": "web1"}


def test_the_replicas_of_a_fixed_primary_are_watched_although_they_are_no_members() -> None:
    found = supervisors(InSync(nodes=("web1",), alone_since=SINCE))
    found["web1"]["lease"]["members"] = ["web1"]
    assert out_of_sync_times(facts(2, found, **FIXED)) == {"web1": None, "web2": TIME}
    (problem,) = in_sync_problems(facts(2, found, **FIXED))
    assert "only web1 has each write" in problem.message


def test_advice_if_the_fixed_primary_has_old_data() -> None:
    found = supervisors(InSync(nodes=("web2", "web3"), receivers={"web2": "07"}), holder=None)
    found["web1"]["lease"] |= {"members": ["web1"], "refusal": "it may lack transactions", "has_old_data": True}
    info = NodeInfo(is_primary=False, candidate=True, primary=None, cluster_id="c", path="")
    txids = {"web1": 4, "web2": 5}
    reports = [NodeReport(name=name, info=info, positions={"db": Position(txids[name], "a" * 16)}) for name in txids]
    (problem,) = in_sync_problems(replace(facts(3, found, **FIXED), reports=reports))
    assert problem.hint.startswith('Start web3. If that data is lost for good, set LITEFS["PRIMARY"] to the most')
    assert "--accept-data-loss" in problem.hint
    reports.append(replace(reports[1], name="web3"))
    (problem,) = in_sync_problems(replace(facts(3, found, **FIXED), reports=reports))
    assert problem.hint == 'Stop all nodes, and set LITEFS["PRIMARY"] to web2 or web3.'
