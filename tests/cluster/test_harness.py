"""The test harness itself."""

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.visitor import Visitor


def test_a_write_survives_a_switchover(site: Cluster) -> None:
    visitor, replica = Visitor(), site.replica
    write = visitor.write(replica)
    assert write.by == site.primary.name
    site.promote(replica)
    assert visitor.read(replica).value == 1
    assert replica.tags() == [write.name]


def test_each_visitor_has_its_own_counter(site: Cluster) -> None:
    assert [Visitor().write(site.primary).value for _ in range(2)] == [1, 1]


@pytest.mark.slow
def test_a_shared_cluster_is_reset(cluster: Cluster, shared_cluster: MakeCluster) -> None:
    cluster.wait_voting()
    cluster.primary.tag("left behind")
    assert shared_cluster(LEASE_TTL=LONG_LEASE) is cluster
    assert [node.tags() for node in cluster.nodes] == [[], [], []]


@pytest.mark.exhaustive
def test_a_shared_cluster_without_all_votes_is_replaced(cluster: Cluster, shared_cluster: MakeCluster) -> None:
    cluster.replica.stop()
    assert shared_cluster(LEASE_TTL=LONG_LEASE) is not cluster
    assert not cluster.answering
