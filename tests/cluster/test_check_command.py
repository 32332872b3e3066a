"""litefs_check on the nodes of litefs_run, with a fixed primary. raft/test_raft_check.py has an elected one."""

import re
import socket
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.commands import check, errors_in, level, of, run, succeed
from tests.support.fixtures import MakeCluster
from tests.support.health import wait_until_healthy
from tests.support.machine import wait_until
from tests.support.node import Node


@pytest.fixture
def trio(start_cluster: MakeCluster) -> Cluster:
    """Without a standby, the loss of a replica causes only one finding. The lease outlasts the commands."""
    cluster = start_cluster(election="static", LEASE_TTL=120, SYNCHRONOUS_MODE=False)
    wait_until_healthy(cluster.primary)
    return cluster


def no_answer(node: Node) -> str:
    return f"{node.settings.cluster.this_node.relay_url}/info did not answer"


@pytest.mark.slow
def test_before_a_node_has_ever_run(tmp_path: Path) -> None:
    node = Cluster(tmp_path / "new", 2, election="static").nodes[0]
    code, found = check(node)
    assert code == 0
    for subject in ("machine", "binary", "directories", "port", "disk"):
        assert level(found, subject) == "ok", subject
    assert level(found, "supervisor") == "warning"
    assert "is down" in of(found, "supervisor")["message"]
    assert of(found, "port")["message"] == f"127.0.0.1, port {node.member['RELAY_PORT']} (RELAY_PORT) is free"
    assert level(found, "node2") == "warning"
    assert not [it for it in found if it["subject"] in ("mount", "cluster", "clocks", "migrations")]
    assert not (tmp_path / "new").exists()


@pytest.mark.exhaustive
def test_a_node_that_is_down(trio: Cluster) -> None:
    first, second, gone = trio.nodes
    gone.kill("all")
    refused = f"{no_answer(gone)}: Connection refused."
    assert errors_in(check(second)[1]) == [refused]

    code, printed, errors = run(first, "litefs_check")
    assert (code, errors) == (1, "")
    assert f"error    node3        (node-down) {refused}\n" in printed
    assert f"{'':22}Fix: Check that node3 is on and reachable, and that litefs_run is running there." in printed
    assert re.search(r"^1 error, \d warnings?\.$", printed, re.M)
    assert "\x1b[" not in printed
    _, quiet, _ = run(first, "litefs_check", "--verbosity=0")
    assert all(line.startswith(("error", "warning", " ")) for line in quiet.splitlines())

    # On that machine the dead mount is an error, too.
    wait_until(lambda: gone.node_file.generation() is None, "the node file is old")
    _, found = check(gone)
    assert errors_in(found) == [f"LiteFS has exited and left {gone.mount} mounted."]
    assert str(gone.mount) in of(found, "mount")["hint"]
    assert [level(found, name) for name in ("node1", "node2")] == ["ok", "ok"]


@pytest.mark.exhaustive
def test_the_urls_of_nodes_that_run(trio: Cluster) -> None:
    """Requests can be forwarded to a node only if something listens at its URL."""
    first, second, third = trio.nodes
    third.stop()
    nodes = {node.name: node.member | {"URL": node.url} for node in trio.nodes}
    with socket.create_server(("127.0.0.1", second.port)):
        assert not [it for it in check(first, NODES=nodes)[1] if it["subject"] == "forwarding"]
        found = of(check(second, NODES=nodes)[1], "forwarding")
    assert found["level"] == "warning"
    assert found["message"].startswith(
        f'LITEFS["NODES"]["node1"]["URL"]: cannot connect to {first.url} (Connection refused)'
    )


@pytest.mark.exhaustive
def test_a_primary_that_is_down(trio: Cluster) -> None:
    trio.primary.stop()
    assert "No node is primary." in errors_in(check(trio.replica)[1])
    # On that machine litefs_check only reports that it does not run.
    code, found = check(trio.primary)
    assert code == 0, found
    assert level(found, "supervisor") == level(found, "cluster") == "warning"
    assert of(found, "cluster")["message"] == "No node is primary."


@pytest.mark.exhaustive
@pytest.mark.parametrize("index", [0, 2], ids=["primary", "replica"])
def test_a_litefs_that_is_stopped(trio: Cluster, index: int) -> None:
    node = trio.nodes[index]
    pid = node.litefs_process().pid
    with node.paused("litefs"):
        _, found = check(node)
        said = of(found, "mount")
        assert said["level"] == "error"
        assert str(node.mount) in said["message"]
        assert said["hint"] == f"Run: kill -CONT {pid}"
        assert level(found, "port") == "ok"
        assert not [it for it in found if it["subject"] == "migrations"]
    wait_until_healthy(node)
    # A running supervisor would replace its LiteFS before the commands have ended.
    with node.paused("supervisor", "litefs"):
        succeed(node, "check", "--deploy", "--tag", "litefs")
        errors = errors_in(check(trio.nodes[1])[1])
    assert "No node is primary." not in errors
    assert ("The primary, node1, does not answer in time." in errors) is (index == 0)
    assert f"{no_answer(node)} within 2 s." in errors


@pytest.mark.exhaustive
def test_what_prevents_the_start_of_a_node(trio: Cluster) -> None:
    node = trio.nodes[2]
    node.stop()
    assert errors_in(check(node)[1]) == []

    _, found = check(node, PRIMARY="node3")
    assert any("'node1' is the primary of the running cluster" in error for error in errors_in(found))

    port = node.member["RELAY_PORT"]
    with socket.create_server(("127.0.0.1", port)):
        assert errors_in(check(node)[1]) == [f"Another process uses 127.0.0.1, port {port} (RELAY_PORT)."]

    own = (node.data / "clusterid").read_text().strip()
    (node.data / "clusterid").write_text("LFSC0000000000000000\n")
    (error,) = errors_in(check(node)[1])
    assert f"'{node.data}' belongs to cluster LFSC0000000000000000, but node1 to cluster {own}." in error


@pytest.mark.exhaustive
def test_an_address_that_changed_after_the_start(cluster: Cluster) -> None:
    node = cluster.replica
    _, found = check(node, NODES=cluster.members | {node.name: node.member | {"ADDRESS": "127.0.0.2"}})
    assert level(found, "port") == "error"
    assert of(found, "port")["message"].startswith("No process listens on 127.0.0.2, port ")
