"""Restarts of all nodes, at once or one by one, and a cluster that grows."""

from __future__ import annotations

import signal

import pytest

from litefs_django._litefs.raft.raft_file import RaftFile
from litefs_django._litefs.raft.rules.member_list import MemberList
from litefs_django._litefs.start.launch import RAFT_DIRECTORY
from tests.cluster.raft.cluster import RaftCluster
from tests.cluster.raft.conftest import MakeCluster
from tests.cluster.raft.writers import now
from tests.cluster.run.nodes import SupervisedNode

pytestmark = [pytest.mark.cluster, pytest.mark.raft]


def test_all_nodes_killed_at_once(cluster: RaftCluster) -> None:
    cluster.fails_now()
    for node in cluster.nodes:
        cluster.kill(node, "all")
    cluster.restart(*cluster.nodes)
    print(cluster.finish())


def test_all_nodes_stopped_at_once(cluster: RaftCluster) -> None:
    """SIGTERM. The last primary still has its unreplicated transactions when it returns."""
    cluster.fails_now()
    for node in cluster.nodes:
        cluster.signal(node, "supervisor", signal.SIGTERM)
    cluster.restart(*cluster.nodes)
    print(cluster.finish())


@pytest.mark.exhaustive  # forwarding/test_rolling.py does this behind a load balancer
def test_rolling_restart(cluster: RaftCluster) -> None:
    """As when a release is deployed. Nothing may be lost."""
    for node in cluster.nodes:
        since = cluster.fails_now()
        node.stop()
        cluster.wait_for_writes([other for other in cluster.nodes if other is not node], since)
        cluster.restart(node)
        cluster.wait_for_writes(cluster.nodes, now())
    print(cluster.finish())


def test_one_node_grows_to_three(make_cluster: MakeCluster) -> None:
    """The first node restarts with the new NODES. The others replicate its data, and become members."""
    cluster = make_cluster(3)
    first, *others = cluster.nodes
    nodes = first.litefs["NODES"]
    cluster.use_members([first])
    cluster.starting = [first]
    with cluster:
        since = cluster.fails_now()
        first.stop()
        for node in cluster.nodes:
            node.litefs["NODES"] = nodes
        cluster.restart(first)
        cluster.start_nodes(others)
        for node in others:
            cluster.start_writer(node)
        cluster.wait_for_writes(cluster.nodes, since)
        for node in others:
            assert node.name in run(first, "litefs_members", "--add", node.name)
        cluster.fails_now()
        cluster.kill(first, "all")
        cluster.wait_for_writes(others, now())
        cluster.restart(first)
        print(cluster.finish())


def test_remove_the_primary(cluster: RaftCluster) -> None:
    removed, (new, other) = cluster.primary, cluster.replicas
    assert "is the primary" in run(other, "litefs_members", "--remove", removed.name, fails=True)
    cluster.fails_now()
    other.stop()
    nodes = other.litefs["NODES"]
    remaining = {name: node for name, node in nodes.items() if name != removed.name}
    other.litefs["NODES"] = remaining
    cluster.restart(other)
    assert other.wait() == 1
    assert f"--remove {removed.name}" in other.output()
    other.litefs["NODES"] = nodes
    cluster.restart(other)
    other.wait_for(other.is_serving, "it serves")
    run(removed, "litefs_promote", new.name)
    assert removed.name not in run(other, "litefs_members", "--remove", removed.name)
    # The removed node still replicates and forwards writes. Both members are needed for a majority now.
    cluster.wait_for_writes(cluster.nodes, now())
    print(cluster.finish())
    # A node that was down during the change still has the old list, and asks the others.
    other.stop()
    RaftFile(other.data / RAFT_DIRECTORY).update(member_list=MemberList(names=tuple(nodes), term=1))
    other.litefs["NODES"] = remaining
    cluster.restart(other)
    other.wait_for(other.is_serving, "it serves")


def run(node: SupervisedNode, *command: str, fails: bool = False, timeout: float = 60) -> str:
    """Run a manage.py command on this node. Return its output."""
    result = node.run_command(*command, timeout=timeout)
    assert bool(result.returncode) == fails, result.stdout
    return result.stdout
