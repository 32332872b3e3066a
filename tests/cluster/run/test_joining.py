"""Nodes that do not fit into the running cluster are refused before their LiteFS starts."""

from pathlib import Path
from typing import Any

import pytest

from tests.cluster.run.starting import refusal
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.machine import free_ports
from tests.support.node import Node


def refusal_to_join(node: Node, **litefs: Any) -> str:
    """Return the output of litefs_run with the directories of this node."""
    output = refusal(Node(node.litefs | litefs, node.directory))
    assert "litefs | " not in output
    return output


@pytest.mark.slow
def test_node_of_another_cluster(start_cluster: MakeCluster) -> None:
    node = start_cluster(2, election="static", tables=False).replica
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
