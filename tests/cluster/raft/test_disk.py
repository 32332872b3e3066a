"""A full disk, a lost or damaged Raft file, and a lost node."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.raft.cluster import RaftCluster
from tests.cluster.raft.conftest import MakeCluster
from tests.cluster.run.nodes import SupervisedNode
from tests.machine import fill_disk, small_disk

pytestmark = [pytest.mark.cluster, pytest.mark.raft]


def raft_file(node: SupervisedNode) -> Path:
    return node.data / "raft" / "raft.json"


def test_full_disk_of_the_raft_file(make_cluster: MakeCluster) -> None:
    """The node takes part in new terms, also after a restart of its lease process."""
    cluster = make_cluster()
    *others, full = cluster.nodes
    with small_disk(raft_file(full).parent), cluster:
        fill_disk(raft_file(full).parent)
        for node in cluster.nodes:
            # A new term, which has to be stored.
            failed = cluster.fails_now()
            cluster.kill(node, "lease")
            cluster.wait_for_writes(others, failed)
        print(cluster.finish())
        assert not full.found("this node cannot vote")


def change_replica_offline(cluster: RaftCluster, change: Callable[[SupervisedNode], object]) -> None:
    """Kill all processes of a replica, change its files, and start it again."""
    replica = cluster.replicas[0]
    others = [node for node in cluster.nodes if node is not replica]
    failed = cluster.fails_now()
    cluster.kill(replica, "all")
    cluster.end(replica)
    change(replica)
    cluster.wait_for_writes(others, failed)
    cluster.restart(replica)


def test_lost_raft_file(cluster: RaftCluster) -> None:
    change_replica_offline(cluster, lambda node: raft_file(node).unlink())
    print(cluster.finish())


def test_damaged_raft_file(cluster: RaftCluster) -> None:
    """The node does not start until the file is removed."""
    replica = cluster.replicas[0]
    change_replica_offline(cluster, lambda node: raft_file(node).write_bytes(raft_file(node).read_bytes().strip()[:-9]))
    assert replica.wait() == 1
    assert replica.found(f"{raft_file(replica)} is damaged"), replica.output()
    raft_file(replica).unlink()
    cluster.restart(replica)
    print(cluster.finish())


def test_replica_with_an_empty_disk(cluster: RaftCluster) -> None:
    change_replica_offline(cluster, lambda node: shutil.rmtree(node.data))
    print(cluster.finish())


def test_former_primary_with_an_empty_disk(cluster: RaftCluster) -> None:
    primary, replicas = cluster.primary, cluster.replicas
    failed = cluster.fails_now()
    cluster.kill(primary, "all")
    cluster.wait_for_writes(replicas, failed)
    cluster.end(primary)
    shutil.rmtree(primary.data)
    cluster.restart(primary)
    print(cluster.finish())
