"""Nodes that do not fit into the running cluster are refused before their LiteFS starts."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.run.starting import refusal
from tests.support.cluster import Cluster
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.machine import free_ports
from tests.support.node import DATABASE, Node
from tests.support.plain import write


def refusal_to_join(node: Node, **litefs: Any) -> str:
    """Return the output of litefs_run with the directories of this node, which may be a bare one."""
    output = refusal(Node(node.litefs | litefs, node.directory))
    assert "litefs | " not in output
    return output


@pytest.mark.parametrize("name", ["node2", "node3"])
def test_wrong_primary(bare_cluster: Cluster, name: str) -> None:
    """The node would be a second primary, or follow a replica."""
    node = bare_cluster.node(name)
    node.stop()
    output = refusal_to_join(node, PRIMARY="node2")
    assert "LITEFS[\"PRIMARY\"] is 'node2' on this node, but 'node1' is the primary" in output
    assert "set it to 'node1'" in output


@pytest.mark.exhaustive
def test_wrong_primary_that_does_not_answer(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(election="static", tables=False)
    first, second, third = cluster.nodes
    cluster.start(nodes=[first, second])
    assert first.stop() == 0
    third.litefs["PRIMARY"] = "node2"
    third.start()
    third.wait_for_line("litefs_run | waiting for node2, the PRIMARY: it is a replica of")
    assert not third.found("app | ")
    assert third.stop() == 0


@pytest.mark.slow
def test_primary_with_an_empty_or_old_disk(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(2, bare=True, tables=True)
    first, second = cluster.nodes
    shutil.copytree(first.data, first.directory / "backup")
    write(first, "CREATE TABLE newer (x)")
    cluster.wait_equal()
    held = second.position()
    first.stop()
    shutil.rmtree(first.data)
    output = refusal_to_join(first)
    assert f"database '{DATABASE}' is missing in" in output
    assert "set LITEFS[\"PRIMARY\"] to 'node2'" in output
    shutil.copytree(first.directory / "backup", first.data, dirs_exist_ok=True)
    assert re.search("is at TXID .* the newer transactions would be lost", refusal_to_join(first))
    assert second.position() == held


@pytest.mark.exhaustive
def test_recovery_from_an_empty_disk(start_cluster: MakeCluster) -> None:
    """Make the replica the primary, as the error message suggests."""
    cluster = start_cluster(2, election="static")
    first, second = cluster.nodes
    held = second.position()
    for node in cluster.nodes:
        assert node.stop() == 0
        node.litefs["PRIMARY"] = "node2"
    shutil.rmtree(first.data)
    second.start_and_wait()
    first.start_and_wait()
    cluster.wait_equal()
    assert first.position() == held


@pytest.mark.slow
def test_node_of_another_cluster(bare_cluster: Cluster) -> None:
    node = bare_cluster.replica
    node.stop()
    (node.data / "clusterid").write_text("LFSC0123456789ABCDEF\n")
    output = refusal_to_join(node)
    assert "belongs to cluster LFSC0123456789ABCDEF, but node1 to cluster LFSC" in output
    assert "move" in output


@pytest.mark.exhaustive
def test_second_machine_with_the_same_name(start_cluster: MakeCluster, tmp_path: Path) -> None:
    """It starts only after the first one has stopped. The other nodes notice a power failure a little later."""
    cluster = start_cluster(2, LEASE_TTL=LONG_LEASE, tables=False)
    old = cluster.replica
    address = {"ADDRESS": "127.0.0.1", "RELAY_PORT": free_ports(1)[0]}
    new = Node(old.litefs | {"NODES": cluster.members | {old.name: address}}, tmp_path / "new")
    cluster.nodes.append(new)
    assert f"{old.name} is already running on another machine. Stop litefs_run there first" in refusal_to_join(new)
    with old.paused("lease"):  # it keeps its connections, as after a power failure
        new.start()
        new.wait_for(new.is_up, "LiteFS is up")


@pytest.mark.exhaustive
def test_nodes_that_do_not_answer_are_ignored(start_cluster: MakeCluster) -> None:
    first, second = start_cluster(2, election="static", tables=False).nodes
    assert first.stop() == 0
    with second.paused("litefs"):
        first.start_and_wait()
    assert first.stop() == second.stop() == 0
