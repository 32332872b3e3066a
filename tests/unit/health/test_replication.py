from dataclasses import replace
from typing import Any

import pytest

from litefs_django.cluster.peers.peers import NodeReport
from litefs_django.conf.parse import parse_settings
from litefs_django.health.facts import Facts
from litefs_django.health.replication import replication_problems
from litefs_django.health.supervisor_status import SupervisorStatus
from litefs_django.litefs.api import NodeInfo
from litefs_django.litefs.positions import Position
from litefs_django.system.json_records import from_json
from tests.support.machine import SECRET
from tests.unit.cluster.raft.test_lease_status import FIRST, state_json
from tests.unit.configuring import TWO_NODES

CHECKSUM = "8f2a60e1c0d3b4a5"
AT_10 = Position(10, CHECKSUM)
PRIMARY_INFO = NodeInfo(is_primary=True, candidate=True, primary="a", cluster_id="LFSC1", path="/data")
REPLICA_INFO = replace(PRIMARY_INFO, is_primary=False)
PRIMARY = NodeReport(name="a", info=PRIMARY_INFO, lag=0.0, positions={"db": AT_10})
REPLICA = NodeReport(name="b", info=REPLICA_INFO, lag=0.5, positions={"db": AT_10})
DOWN = NodeReport(name="c", error="http://c:1/info did not answer: Connection refused.")


def reasons(*reports: NodeReport, max_lag: float = 10.0, databases: tuple[str, ...] = ("db",)) -> tuple[str, ...]:
    settings = parse_settings({"MAX_LAG": max_lag}, {name: name for name in databases})
    problems = list(replication_problems(Facts(settings, reports)))
    assert all(problem.hint for problem in problems)
    return tuple(problem.message for problem in problems)


@pytest.mark.parametrize(
    "replica",
    [
        REPLICA,
        replace(REPLICA, lag=10.0),
        # The replica's clock is behind the primary's.
        replace(REPLICA, lag=-3.0),
        # One transaction behind.
        replace(REPLICA, positions={"db": Position(9, "0" * 16)}),
    ],
)
def test_healthy_cluster(replica: NodeReport) -> None:
    assert not reasons(PRIMARY, replica, replace(replica, name="c"))


def test_single_node() -> None:
    assert not reasons(PRIMARY)


def without_info(report: NodeReport, **changes: Any) -> NodeReport:
    assert report.info is not None
    return replace(report, info=replace(report.info, **changes))


@pytest.mark.parametrize(
    ("replica", "expected"),
    [
        (without_info(REPLICA, primary=None), "b is not connected to a primary."),
        (without_info(REPLICA, cluster_id="LFSC2"), "The nodes belong to different clusters: LFSC1, LFSC2."),
        (replace(REPLICA, lag=None), "b has not been in sync since its LiteFS started."),
        (replace(REPLICA, lag=10.1), "b lags 10.1 s behind (MAX_LAG is 10 s)."),
        (replace(REPLICA, positions={}), "db is missing on b."),
        (
            replace(REPLICA, positions={"db": AT_10, "other": AT_10}),
            "other exists on b, but not on a, which is primary.",
        ),
        (
            replace(REPLICA, positions={"db": Position(11, CHECKSUM)}),
            f"db on b differs from the primary's: position {11:016x}/{CHECKSUM}, on a {AT_10}.",
        ),
        (
            replace(REPLICA, positions={"db": Position(10, "0" * 16)}),
            f"db on b differs from the primary's: position {10:016x}/{'0' * 16}, on a {AT_10}.",
        ),
        (DOWN, "c: http://c:1/info did not answer: Connection refused."),
    ],
)
def test_problems_of_a_replica(replica: NodeReport, expected: str) -> None:
    assert reasons(PRIMARY, replica) == (expected,)


def test_no_primary() -> None:
    assert reasons(REPLICA, replace(REPLICA, name="c")) == ("No node is primary.",)


@pytest.mark.parametrize(
    ("litefs", "hint"),
    [
        ({"PRIMARY": "a", "SECRET": SECRET}, 'LITEFS["PRIMARY"]'),
        ({"LEADER_ELECTION": "raft", "SECRET": SECRET}, "RELAY_PORT"),
    ],
)
def test_hints_without_a_primary(litefs: dict[str, Any], hint: str) -> None:
    settings = parse_settings({"NODE": "a", "NODES": TWO_NODES["NODES"], **litefs}, {})
    (problem,) = replication_problems(Facts(settings, [REPLICA]))
    assert hint in problem.hint


STATIC = {"PRIMARY": "a", "SECRET": SECRET}
RAFT = {"LEADER_ELECTION": "raft", "SECRET": SECRET}
BUSY = NodeReport(name="a", error="Timeout.", has_timed_out=True)
ENDED = NodeReport(name="a", error="Connection refused.", is_down=True)
ALONE = without_info(REPLICA, primary=None)
HELD = {**FIRST, "state": state_json("a"), "left": 2.0}
LATE, NONE = "The primary, a, does not answer in time.", "No node is primary."
UNKNOWN = "The primary is unknown: no node that answers is primary, and there is no answer from a."


@pytest.mark.parametrize(
    ("litefs", "reports", "lease", "expected"),
    [
        (STATIC, [BUSY, ALONE], None, LATE),
        (STATIC, [replace(BUSY, has_timed_out=False), ALONE], None, "The primary, a, does not answer."),
        (STATIC, [ENDED, REPLICA], None, NONE),
        (STATIC, [ENDED, replace(BUSY, name="b")], None, NONE),
        (RAFT, [BUSY, ALONE], None, UNKNOWN),
        (RAFT, [BUSY, ALONE], HELD, LATE),
        (RAFT, [BUSY, REPLICA], None, LATE),
        (RAFT, [BUSY, REPLICA], HELD | {"leader": None}, LATE),
        (RAFT, [BUSY, REPLICA], HELD | {"leader": None, "left": 0.0}, UNKNOWN),
        (RAFT, [BUSY, REPLICA], HELD | {"state": state_json(None), "left": None}, NONE),
        (RAFT, [ENDED, REPLICA], HELD, NONE),
    ],
)
def test_primary_that_does_not_answer(
    litefs: dict[str, Any], reports: list[NodeReport], lease: dict[str, Any] | None, expected: str
) -> None:
    settings = parse_settings({"NODE": "a", "NODES": TWO_NODES["NODES"], **litefs}, {})
    *_, problem = replication_problems(Facts(settings, reports, {"a": from_json(SupervisorStatus, {"lease": lease})}))
    assert problem.message == expected


@pytest.mark.parametrize(
    ("litefs", "followed", "lag", "expected"),
    [
        (STATIC, "c", 0.5, "b follows c, but a is primary."),
        (RAFT, "other", 0.5, "b follows other, but a is primary."),
        (STATIC, "other", 99.0, "b follows other, but a is primary."),
        (STATIC, "other", 0.5, "b follows other, but a is primary."),
    ],
)
def test_another_name_of_the_primary(litefs: dict[str, Any], followed: str, lag: float, expected: str) -> None:
    nodes = {**TWO_NODES["NODES"], "c": {"ADDRESS": "10.0.0.3"}}
    settings = parse_settings({"NODE": "a", "NODES": nodes, **litefs}, {})
    replica = without_info(replace(REPLICA, lag=lag), primary=followed)
    assert next(replication_problems(Facts(settings, [PRIMARY, replica]))).message == expected


def test_two_primaries() -> None:
    assert reasons(PRIMARY, replace(PRIMARY, name="b")) == ("More than one node is primary: a, b.",)


def test_missing_database() -> None:
    expected = ("new does not exist yet: run `manage.py migrate` on a.",)
    assert reasons(PRIMARY, REPLICA, databases=("db", "new")) == expected


def test_cluster_without_id() -> None:
    primary, replica = (without_info(report, cluster_id=None) for report in (PRIMARY, REPLICA))
    assert not reasons(primary, replica)


def test_all_reasons_are_reported() -> None:
    replica = without_info(replace(REPLICA, lag=99.0, positions={}), primary=None)
    assert len(reasons(PRIMARY, replica, DOWN)) == 4


def test_deleted_database() -> None:
    (reason,) = reasons(replace(PRIMARY, positions={"db": Position(11, "8000000000000000")}))
    assert reason.startswith("db does not exist")


@pytest.mark.parametrize("has_other_secret", [False, True])
def test_a_node_with_another_secret_needs_no_start(has_other_secret: bool) -> None:
    reports = [PRIMARY, REPLICA, replace(DOWN, has_other_secret=has_other_secret)]
    (problem,) = replication_problems(Facts(parse_settings({}, {"db": "db"}), reports))
    assert ('LITEFS["SECRET"]' in problem.hint) is has_other_secret
    assert ("is on and reachable" in problem.hint) is not has_other_secret
