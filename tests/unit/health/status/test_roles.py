"""The reasons for the nodes' roles."""

from dataclasses import asdict, replace
from typing import Any

import pytest

from litefs_django.cluster.raft.rules.in_sync import InSync
from litefs_django.cluster.raft.rules.layout import Layout
from litefs_django.health.status.roles import distances, role_reasons
from litefs_django.health.supervisor_status import SupervisorStatus
from litefs_django.system.json_records import from_json
from tests.unit.cluster.raft.rules.test_layout import layout
from tests.unit.cluster.raft.test_lease_status import FIRST, state_json


def answer(found: Layout, primary: str, standbys: str, **others: Any) -> dict[str, Any]:
    record = InSync(nodes=(primary, *standbys.split()), receivers=dict.fromkeys(standbys.split(), "07"))
    lease = {"reachable": list(found.distances), "state": state_json(primary), "in_sync": asdict(record)}
    return {"node": primary, "lease": {**FIRST, **lease, "layout": asdict(found)}, **others}


@pytest.mark.parametrize(
    ("supervisor", "expected"),
    [
        (answer(layout("A1 A2 A3"), "A1", "A2"), "NONE_BETTER NONE_NEARER NOT_NEEDED"),
        (answer(layout("A1 A2 C1"), "A1", "C1"), "NONE_BETTER NOT_NEEDED STANDS_IN"),
        (answer(layout("A1 A2 C1"), "C1", "A1"), "NONE_NEARER NEXT_PRIMARY STANDS_IN"),
        (answer(layout("A1 A2 C1"), "C1", "A1", is_chosen=True), "NONE_NEARER NEXT_PRIMARY CHOSEN"),
        (answer(layout("A1 A2 C1", A1=3, C1=2), "A1", "C1"), "HIGH_PRIORITY LOW_PRIORITY HIGH_PRIORITY"),
        (answer(layout("A1 A2 C1", A2=0), "A1", "C1"), "NONE_BETTER ONLY_READS NONE_NEARER"),
    ],
)
def test_reasons(supervisor: dict[str, Any], expected: str) -> None:
    status = from_json(SupervisorStatus, supervisor)
    assert [reason.name for _, reason in sorted(role_reasons(status).items())] == expected.split()


def test_a_former_primary_gives_no_reasons() -> None:
    supervisor = answer(layout("A1 A2 A3"), "A1", "A2")
    supervisor["lease"]["left"] = 0.0
    assert role_reasons(from_json(SupervisorStatus, supervisor)) == {}


@pytest.mark.parametrize("supervisor", [{}, {"error": "No answer."}, {"node": "web1", "lease": FIRST}])
def test_nothing_is_known(supervisor: dict[str, Any]) -> None:
    status = from_json(SupervisorStatus, supervisor)
    assert (role_reasons(status), distances(status)) == ({}, {})


def test_reasons_with_a_fixed_primary() -> None:
    """Its replicas are no candidates."""
    status = from_json(SupervisorStatus, answer(replace(layout("A1 A2 A3"), candidates=("A1",)), "A1", "A2"))
    reasons = role_reasons(status, is_fixed=True)
    assert [reasons[name].name for name in ("A1", "A2", "A3")] == ["FIXED", "NONE_NEARER", "NOT_NEEDED"]
    assert role_reasons(status)["A3"].name == "NOT_READY"
