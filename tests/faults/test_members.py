"""A cluster that grows or shrinks while visitors write."""

import pytest

from litefs_django.cluster.raft.raft_file import RAFT_DIRECTORY, RaftFile
from litefs_django.cluster.raft.rules.member_list import MemberList
from tests.support.fixtures import MakeCluster
from tests.support.traffic import Traffic


def test_one_node_grows_to_three(make_cluster: MakeCluster) -> None:
    """The first node restarts with the new NODES. The others replicate its data, and become members."""
    cluster = make_cluster(server="gunicorn")
    first, *others = cluster.nodes
    cluster.use_members([first])
    cluster.start(nodes=[first])
    with Traffic([first], pause=0.2) as traffic, traffic.disturbed():
        first.stop()
        cluster.use_members(cluster.nodes)
        for node in cluster.nodes:
            node.start()
        for node in others:
            traffic.add(node)
        traffic.wait_for_writes(cluster.nodes)
        for node in others:
            assert node.name in first.succeed("litefs_members", "--add", node.name)
        cluster.wait_settled()
        first.kill("all")
        traffic.wait_for_writes(others)
        cluster.start()
    traffic.check(cluster)


@pytest.mark.exhaustive
def test_remove_the_primary(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(server="gunicorn")
    removed, (new, other) = cluster.primary, cluster.replicas
    refused = other.run_command("litefs_members", "--remove", removed.name)
    assert refused.returncode
    assert "is the primary" in refused.stdout
    # Afterwards, the removed node still replicates and forwards writes. A majority needs both members.
    with Traffic(cluster.nodes, pause=0.2) as traffic, traffic.disturbed():
        other.stop()
        cluster.use_members([new, other])
        other.start()
        assert other.wait() == 1
        assert f"--remove {removed.name}" in other.output()
        cluster.use_members(cluster.nodes)
        cluster.start()
        cluster.promote(new)
        assert removed.name not in other.succeed("litefs_members", "--remove", removed.name)
    traffic.check(cluster)
    # A node that was down during the change still has the old list, and asks the others.
    other.stop()
    RaftFile(other.data / RAFT_DIRECTORY).update(member_list=MemberList(names=tuple(cluster.members), term=1))
    cluster.use_members([new, other])
    other.start()
    other.wait_for(other.is_serving, "it serves")
