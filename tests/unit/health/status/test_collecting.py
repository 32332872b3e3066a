"""The status of a cluster, from facts that the test provides."""

from dataclasses import asdict

import pytest

from litefs_django.cluster.raft.rules.in_sync import InSync
from litefs_django.cluster.raft.rules.layout import Layout
from litefs_django.health.status import collecting
from litefs_django.health.status.results import RoleReason
from tests.unit.health.test_judge import fixed_facts


def test_a_fixed_primary_has_a_standby_but_no_votes(monkeypatch: pytest.MonkeyPatch) -> None:
    record = InSync(version=1, nodes=("a", "b"), receivers={"b": "07"})
    facts = fixed_facts(
        "b", in_sync=asdict(record), layout=asdict(Layout(members=("a",), priorities=dict.fromkeys("abc", 1))), left=2.0
    )
    monkeypatch.setattr(collecting, "gather_facts", lambda settings, peers: facts)
    found = collecting.cluster_status(facts.settings)
    assert (found.lease, found.standbys, found.problems) == (None, ("b",), ())
    assert [node.is_candidate for node in found.nodes] == [True, False, False]
    assert [node.is_in_sync for node in found.nodes] == [True, True, True]
    assert found.nodes[0].reason is RoleReason.FIXED
