"""litefs_check and litefs_config in a Raft cluster."""

import pytest

from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.health import findings, wait_until_healthy
from tests.support.node import Node


def check(node: Node) -> dict[str, set[str]]:
    """Return the levels of the findings of litefs_check, by subject."""
    levels: dict[str, set[str]] = {}
    for finding in findings(node):
        levels.setdefault(finding["subject"], set()).add(finding["level"])
    return levels


@pytest.mark.slow
def test_two_nodes_and_a_witness(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(witnesses=1, LEASE_TTL=LONG_LEASE)
    first, _, witness = cluster.nodes
    assert check(witness)["port"] == {"ok"}, "its ports are free"
    cluster.start()
    for node in cluster.nodes:
        wait_until_healthy(node)
        levels = check(node)
        assert {"port", "supervisor", "lease", "voters"} <= levels.keys()
        assert all(found == {"ok"} for found in levels.values()), levels
        assert ("mount" in levels) is ("migrations" in levels) is (node is not witness)
    assert 'type: "consul"' in first.succeed("litefs_config")

    changed = Node(first.litefs | {"LEASE_TTL": 9, "SECRET": "x" * 32}, first.directory)
    (finding,) = (it for it in findings(changed) if (it["subject"], it["level"]) == ("settings", "warning"))
    assert finding["message"] == (
        f'Changed since litefs_run was started on node1: LITEFS["LEASE_TTL"] ({LONG_LEASE:.1f}, now 9.0), '
        'LITEFS["SECRET"].'
    )

    assert witness.stop() == 0
    first.wait_for(lambda: first.lease_status().get("leader") in ("node1", "node2"), "a node with data leads Raft")
    assert {"voters": {"warning"}, "lease": {"ok"}}.items() <= check(first).items()
    assert check(witness)["supervisor"] == {"warning"}


@pytest.mark.exhaustive
def test_suspended_node(start_cluster: MakeCluster) -> None:
    """The cause is litefs_run, not the lease process on RELAY_PORT or the mount."""
    (node,) = start_cluster(1, tables=False).nodes
    with node.paused("supervisor"), node.paused("all"):
        node.wait_for(lambda: node.node_file.generation() is None, "the heartbeat is old")
        found = [finding for finding in findings(node) if finding["level"] != "ok"]
    assert found[0]["message"] == f"litefs_run is suspended (process {node.pid})."
    assert found[0]["hint"] == f"Run: kill -CONT {node.pid}"
    assert {finding["subject"] for finding in found if finding["level"] == "error"} <= {"supervisor", "cluster"}


@pytest.mark.exhaustive
def test_different_settings(make_cluster: MakeCluster) -> None:
    """litefs_run, litefs_check and litefs_status name them."""
    first, second, third = make_cluster().nodes
    second.litefs["LEASE_TTL"] = 5
    third.litefs["SECRET"] = "x" * 32
    for node in (first, second, third):
        node.start()
    ttl = 'LITEFS["LEASE_TTL"] is 5 s on node2, but 3 s on node1.'
    refused = 'LITEFS["SECRET"]'
    first.wait_for(lambda: any(ttl in line and refused in line for line in first.found("waiting for")), "both")
    third.wait_for_line(refused)
    assert any(finding["message"].startswith(ttl) for finding in findings(first))
    assert f"- {ttl}" in first.run_command("litefs_status").stdout


@pytest.mark.exhaustive
def test_primary_that_does_not_answer(start_cluster: MakeCluster) -> None:
    """The lease is long, so that it outlasts the commands."""
    cluster = start_cluster(2, LEASE_TTL=120)
    primary, replica = cluster.primary, cluster.replica
    expected = f"The primary, {primary.name}, does not answer in time."
    with primary.paused("supervisor", "litefs"):
        assert [it["message"] for it in findings(replica) if it["subject"] == "cluster"] == [expected]
        printed = replica.run_command("litefs_status").stdout
    assert expected in printed
    assert "No node is primary" not in printed
