"""litefs_status with Consul."""

from __future__ import annotations

import pytest

from tests.support.fixtures import MakeCluster


@pytest.mark.exhaustive
def test_a_primary_that_has_changed_and_is_busy(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(2, election="consul")
    old, new = cluster.primary, cluster.replica
    cluster.promote(new)
    found = old.report()
    assert found["reasons"] == []
    assert {node["name"]: node["role"] for node in found["nodes"]} == {old.name: "replica", new.name: "primary"}
    assert {(node["primary"], node["candidate"]) for node in found["nodes"]} == {(new.name, True)}
    with new.paused("supervisor"), new.paused("litefs"):
        assert old.report()["reasons"][1:] == [f"The primary, {new.name}, does not answer in time."]
