"""Each reason for a change of the primary, against each defect of a successor."""

import itertools
from dataclasses import replace
from typing import Any

import pytest

from litefs_django.forwarding.wire import signing
from litefs_django.health.rules import Rule
from litefs_django.health.supervisor_status import SupervisorStatus
from litefs_django.supervisor.primary_change.decision import (
    MAX_CLOCK_OFFSET,
    REASONS,
    Defect,
    HandOver,
    Restart,
    Situation,
    Stay,
    decide,
    rank,
    why_not_primary,
    why_not_promote,
    wrong_clocks,
)

FIT = SupervisorStatus(node="b", serves=True, free_space=1 << 30)
SOFT = (Rule.DISK_LOW, Rule.WORKER_EXITS, Rule.BACKUP_FAILS, Rule.NODE_FAULT)
NODES = {
    "fit": why_not_primary(FIT),
    "soft": why_not_primary(replace(FIT, problems=[rule.problem("") for rule in SOFT], failing_servers={"a": "hangs"})),
    "starting": why_not_primary(FIT, is_ready=False),
    "held": why_not_primary(replace(FIT, held=True, failing_servers={"b": "hangs"})),
    "clock": why_not_primary(FIT, has_wrong_clock=True),
    "server": why_not_primary(replace(FIT, failing_servers={"b": "hangs"}), is_ready=False),
    "full": why_not_primary(replace(FIT, free_space=0)),
    "disk": why_not_primary(replace(FIT, problems=[Rule.DISK_FAILS.problem("")])),
    "damaged": why_not_primary(replace(FIT, damaged=True)),
    "down": why_not_primary(SupervisorStatus(node="b", error="no answer")),
    "stopping": why_not_primary(replace(FIT, stopping=True)),
}


def hands_over(own: Defect, other: Defect, **facts: Any) -> bool:
    return isinstance(decide(Situation(is_primary=True, own=own, others={"b": other}, **facts)), HandOver)


def is_accepted(reason: str, other: Defect) -> bool:
    if reason == "stop":
        return bool(rank({"b": other}))
    if reason in ("promote", "migration"):
        return not why_not_promote(other, Defect.NONE, migrates=reason == "migration")
    if reason == "better":
        return hands_over(Defect.NONE, other, better={"b": "b has a higher PRIORITY"})
    return hands_over(NODES[reason], other)


@pytest.mark.parametrize(
    ("reason", "tolerated"),
    [
        ("stop", "starting held clock server full disk damaged down"),
        ("promote", "starting held"),
        ("migration", "starting held clock server"),
        ("damaged", "clock"),
        ("full", "clock"),
        ("server", "clock"),
        ("clock", ""),
        ("better", ""),
    ],
)
def test_each_reason_against_each_defect(reason: str, tolerated: str) -> None:
    assert [name for name in NODES if is_accepted(reason, NODES[name])] == ["fit", "soft", *tolerated.split()]


def test_a_stop_prefers_the_least_bad_node() -> None:
    groups = [" ".join(names) for names in rank(NODES)]
    assert groups == ["fit soft", "starting held", "clock", "server", "full", "disk", "damaged", "down"]


def test_the_role_cannot_move_in_a_circle() -> None:
    for own, other in itertools.product(map(Defect, range(Defect.DOWN)), repeat=2):
        assert other < own or not hands_over(own, other)


def test_no_node_runs_a_web_server() -> None:
    assert not why_not_promote(NODES["server"], NODES["starting"], migrates=False)
    assert hands_over(NODES["server"] | Defect.DISK_FULL, NODES["server"])


@pytest.mark.parametrize("defect", REASONS)
def test_a_primary_stays(defect: Defect) -> None:
    assert not hands_over(defect, Defect.NONE, paused=defect)
    assert decide(Situation(is_primary=True, own=defect)) == decide(Situation(own=defect, others=NODES)) == Stay()


@pytest.mark.parametrize(
    ("facts", "pause"),
    [
        ({"write_fault": "fails", "has_successor": True}, 2.0),
        ({"write_fault": "fails", "has_successor": False, "is_undamaged": True}, 0.0),
        ({"write_fault": "fails", "has_successor": False, "is_undamaged": False}, None),
        ({"write_fault": "fails"}, None),
        ({"has_successor": False, "is_undamaged": True}, None),  # writes have continued during the check
        ({"disk_fails": True, "has_successor": True}, 2.0),
        ({"disk_fails": True, "has_successor": False}, None),
        ({"disk_fails": True, "is_primary": False}, 2.0),
        ({"deadlocked_for": 10.0}, 0.0),
    ],
)
@pytest.mark.parametrize("others", [None, NODES], ids=["during a switchover", "before one"])
def test_restart(facts: dict[str, Any], pause: float | None, others: dict[str, Defect] | None) -> None:
    decision = decide(replace(Situation(is_primary=True, own=Defect.DISK_FULL, others=others), **facts))
    assert (decision.pause if isinstance(decision, Restart) else None) == pause


@pytest.mark.parametrize(
    ("clocks", "wrong"), [((3600, 0, 1), "a"), ((9, 0, 0), ""), ((3600, 0), ""), ((60, 60, 0, 0, 0), "ab")]
)
def test_wrong_clocks(clocks: tuple[int, ...], wrong: str) -> None:
    assert wrong_clocks(dict(zip("abcde", clocks, strict=False))) == set(wrong)
    assert MAX_CLOCK_OFFSET == signing.WINDOW
