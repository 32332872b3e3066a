"""A Raft file that is damaged, or on a full disk."""

from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.machine import fill_disk, small_disk
from tests.support.node import Node
from tests.support.traffic import Traffic


def raft_file(node: Node) -> Path:
    return node.data / "raft" / "raft.json"


@pytest.mark.exhaustive
def test_full_disk_of_the_raft_file(make_cluster: MakeCluster) -> None:
    """The node takes part in new terms, also after a restart of its lease process."""
    cluster = make_cluster(server="gunicorn")
    *others, full = cluster.nodes
    with small_disk(raft_file(full).parent, 16), cluster:
        fill_disk(raft_file(full).parent)
        with Traffic(cluster.nodes) as traffic, traffic.disturbed():
            for node in cluster.nodes:
                node.kill("lease")  # a new term, which has to be stored
                traffic.wait_for_writes(others)
        traffic.check(cluster)
        assert not full.found("this node cannot vote")


def test_damaged_raft_file(hosts: Cluster) -> None:
    """The node does not start until the file is removed. Then it works without it."""
    replica = hosts.replica
    file = raft_file(replica)
    with Traffic(hosts.nodes) as traffic, traffic.disturbed():
        replica.kill_remaining()
        file.write_bytes(file.read_bytes().strip()[:-9])
        traffic.wait_for_writes(hosts.others(replica))
        replica.start()
        assert replica.wait() == 1
        assert replica.found(f"{file} is damaged")
        file.unlink()
        hosts.start()
    traffic.check(hosts)
