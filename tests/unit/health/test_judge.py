"""All nodes find the same problems, and each has a documented rule."""

import json
import re
import time
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest

from litefs_django.cluster.raft.lease_status import LeaseStatus
from litefs_django.cluster.replication.unreplicated import UnreplicatedTransactions
from litefs_django.conf.parse import parse_settings
from litefs_django.diagnosis.checkup import check_health
from litefs_django.diagnosis.local_checkup import LocalState
from litefs_django.health import supervisor_status
from litefs_django.health.facts import Facts, gather_facts
from litefs_django.health.judge import find_problems
from litefs_django.health.rules import Problem, Rule
from litefs_django.health.status.results import NodeStatus
from litefs_django.health.supervisor_status import SupervisorStatus
from litefs_django.monitoring.node_metrics import NodeCollector
from litefs_django.system.errors import UPGRADE_HINT
from tests.support.machine import ROOT, SECRET
from tests.unit.cluster.raft.test_lease_status import FIRST, state_json
from tests.unit.health.test_replication import PRIMARY, REPLICA

NAMES = ["a", "b", "c"]
SAVED = UnreplicatedTransactions("db", 1, 26, 26, 0.0, 0.0, None)


def lease(**changes: Any) -> LeaseStatus | None:
    return LeaseStatus.read(
        {**FIRST, "refused": {}, "members": NAMES, "reachable": NAMES, "state": state_json("a"), **changes}
    )


def facts(this: str, **of_b: Any) -> Facts:
    """Return what a node sees of a cluster in which only b's status has these faults."""
    nodes = {name: {"ADDRESS": f"10.0.0.{number}"} for number, name in enumerate(NAMES, 1)}
    settings = parse_settings({"LEADER_ELECTION": "raft", "SECRET": SECRET, "NODE": this, "NODES": nodes}, {})
    supervisors = {name: SupervisorStatus(node=name, lease=lease(), synchronous_mode="True") for name in NAMES}
    supervisors["b"] = replace(supervisors["b"], **of_b)
    return Facts(settings, [PRIMARY, REPLICA, replace(REPLICA, name="c")], supervisors)


def ids(found: Facts) -> list[tuple[str, str]]:
    return [(problem.id, problem.node) for problem in find_problems(found)]


@pytest.mark.parametrize(
    ("of_b", "expected"),
    [
        ({}, []),
        ({"free_space": 10**9, "wanted_space": 10**9}, []),
        ({"free_space": 10**8, "wanted_space": 10**9}, [("disk-low", "b")]),
        ({"free_space": 0}, [("disk-full", "b")]),
        ({"unreplicated": [SAVED]}, [("unreplicated", "b")]),
        ({"orphans_lock": "/run/lock"}, [("worker-orphans", "b")]),
        ({"failing_servers": {"b": "hangs"}}, [("server-down", "b")]),
        ({"failing_servers": {"a": "hangs"}}, [("server-unreachable", "a")]),
        ({"failing_servers": {"b": "hangs"}, "held": True}, [("server-held", "b")]),
        ({"lease": None}, [("lease-unknown", "b")]),
        ({"lease": lease(reachable=["a", "b"])}, [("voter-unreachable", "c")]),
        ({"lease": lease(refusal="its data is old")}, [("no-candidate", "b")]),
        ({"synchronous_mode": "False"}, [("modes-differ", "")]),
        ({"problems": [Problem("It is too warm.", id="of-a-later-release")]}, [("of-a-later-release", "b")]),
    ],
)
def test_same_findings_everywhere(of_b: dict[str, Any], expected: list[tuple[str, str]]) -> None:
    problems = find_problems(facts("a", **of_b))
    assert [(problem.id, problem.node) for problem in problems] == expected
    assert all(problem.hint for problem in problems)
    for name in NAMES:
        found = facts(name, **of_b)
        assert find_problems(found) == problems
        checked = [each for each in check_health(found, LocalState(2, "responds")) if each.level != "ok"]
        assert [(it.rule, it.message, it.hint) for it in checked] == [(it.id, it.message, it.hint) for it in problems]
        metrics = {family.name: family.samples for family in NodeCollector(NodeStatus(name=name), found).collect()}
        assert [(it.labels["id"], it.labels["node"]) for it in metrics["litefs_django_problem"]] == expected
        assert metrics["litefs_django_healthy"][0].value == (not expected)


def test_silent_supervisor_beside_a_working_litefs() -> None:
    assert ids(facts("a", error="No answer.", lease=None)) == [("supervisor-down", "b")]


@pytest.mark.parametrize("view", [lease(leader=None), lease(reachable=["b"])])
def test_no_majority(view: LeaseStatus) -> None:
    assert ("no-majority", "") in ids(facts("b", lease=view))


@pytest.mark.parametrize(("members", "expected"), [(["a", "b"], [("not-member", "c")]), ([], [])])
def test_members(members: list[str], expected: list[tuple[str, str]]) -> None:
    assert ids(facts("b", lease=lease(members=members))) == expected


@pytest.mark.parametrize("this", NAMES)
@pytest.mark.parametrize("wrong", NAMES)
@pytest.mark.parametrize(("seconds", "expected"), [(0.4, ""), (3600, "ahead of"), (-30, "behind")])
def test_the_majority_has_the_right_time(this: str, wrong: str, seconds: float, expected: str) -> None:
    offsets = {name: seconds if name == wrong else 0 for name in NAMES}
    ahead = {name: offsets[name] - offsets[this] for name in NAMES if name != this}
    problems = find_problems(replace(facts(this), clocks={name: (s - 0.5, s + 0.5) for name, s in ahead.items()}))
    assert [problem.node for problem in problems] == ([wrong] if expected else [])
    assert all(f" s {expected} that of" in problem.message for problem in problems)


def test_a_witness_decides_between_two_clocks(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = {name: {"ADDRESS": f"127.0.0.{number}", "WITNESS": name == "c"} for number, name in enumerate(NAMES, 1)}
    settings = parse_settings({"LEADER_ELECTION": "raft", "SECRET": SECRET, "NODE": "a", "NODES": nodes}, {})
    module = gather_facts.__module__
    monkeypatch.setattr(f"{module}._read_own_status", lambda *_: SupervisorStatus())
    monkeypatch.setattr(f"{module}.ask_all_nodes", lambda *_: [PRIMARY, REPLICA])
    monkeypatch.setattr(f"{module}.clock_offsets", lambda *_: {"b": (3599.5, 3600.5)})
    monkeypatch.setattr(f"{module}.ask_status", lambda *_: SupervisorStatus(time=time.time() + 3600))
    assert [node for id, node in ids(gather_facts(settings, 30)) if id == "clock-wrong"] == ["a"]


def answered(monkeypatch: pytest.MonkeyPatch, content: dict[str, Any]) -> SupervisorStatus:
    monkeypatch.setattr(supervisor_status, "ask", lambda *_, timeout: json.loads(json.dumps(content)))
    return supervisor_status.ask_own_status(Path("/nonexistent"), 1)


def test_status_as_json(monkeypatch: pytest.MonkeyPatch) -> None:
    problem = Rule.DISK_FAILS.problem("It hangs.")
    content = asdict(SupervisorStatus(problems=[problem], unreplicated=[SAVED]))
    status = answered(monkeypatch, content | {"of_a_later_release": 1})
    assert (list(status.problems), list(status.unreplicated)) == ([problem], [SAVED])


def test_status_of_another_version(monkeypatch: pytest.MonkeyPatch) -> None:
    assert UPGRADE_HINT in answered(monkeypatch, {"problems": [["It hangs.", "Replace it."]]}).error


def fixed_facts(this: str, **of_lease: Any) -> Facts:
    """Return what a node sees if a is the fixed primary."""
    nodes = {name: {"ADDRESS": f"10.0.0.{number}"} for number, name in enumerate(NAMES, 1)}
    settings = parse_settings({"PRIMARY": "a", "SECRET": SECRET, "NODE": this, "NODES": nodes}, {})
    view = lease(members=["a"], **of_lease)
    supervisors = {name: SupervisorStatus(node=name, lease=view, synchronous_mode="True") for name in NAMES}
    return replace(facts(this), settings=settings, supervisors=supervisors)


@pytest.mark.parametrize("of_lease", [{}, {"leader": None}, {"reachable": ["b"]}])
def test_a_fixed_primary_needs_neither_members_nor_a_majority(of_lease: dict[str, Any]) -> None:
    assert ids(fixed_facts("b", **of_lease)) == []


def test_problems_of_the_lease_with_a_fixed_primary() -> None:
    assert ids(fixed_facts("a", refused={"c": "Its PRIMARY differs."})) == [("voter-refused", "c")]
    found = fixed_facts("a")
    found = replace(found, supervisors={**found.supervisors, "b": replace(found.supervisors["b"], lease=None)})
    assert ids(found) == [("lease-unknown", "b")]


def test_the_checkup_names_no_raft_leader_with_a_fixed_primary() -> None:
    def subjects(found: Facts) -> set[str]:
        return {finding.subject for finding in check_health(found, LocalState(2, "responds"))}

    assert subjects(facts("a")) - subjects(fixed_facts("a")) == {"lease", "voters"}


def test_each_rule_is_documented() -> None:
    text = (ROOT / "docs" / "reference" / "health.md").read_text()
    assert sorted(re.findall(r"^\| `([a-z-]+)`", text, re.MULTILINE)) == sorted(rule.id for rule in Rule)
