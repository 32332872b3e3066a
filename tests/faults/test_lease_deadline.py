"""Renewal and expiry of the lease, measured against the deadline that its holder has."""

import time

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.plain import write
from tests.support.verdicts import check_duration

TTL = 3.0
INSERT = "INSERT INTO cluster_tag (name) VALUES ('new')"


@pytest.fixture
def expiring(shared_cluster: MakeCluster) -> Cluster:
    """Without a standby, only the lease decides which node is the primary."""
    return shared_cluster(LEASE_TTL=TTL, SYNCHRONOUS_MODE=False)


def now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@pytest.mark.exhaustive
def test_each_primary_renews_the_same_session(expiring: Cluster) -> None:
    before = expiring.primary.lease_status()
    for grant, node in enumerate((expiring.replica, expiring.primary), before["state"]["grants"] + 1):
        expiring.promote(node)
        first = node.lease_deadline()
        expiring.wait_for(lambda: node.lease_deadline() > first + TTL, "it renews")  # noqa: B023
        assert node.lease_status()["local_lease"]["session"] == before["local_lease"]["session"]
        for state in (each.lease_status()["state"] for each in expiring.nodes):
            assert (state["lease"]["node"], state["lease"]["grant"], state["grants"]) == (node.name, grant, grant)
        write(node, INSERT)
        expiring.wait_equal()


def test_the_default_lease_is_short_but_outlasts_a_pause(start_cluster: MakeCluster) -> None:
    cluster = start_cluster()
    primary = cluster.primary
    lease = primary.lease_status()["state"]["lease"]
    cluster.wait_for(lambda: primary.lease_deadline() < now() + 1.3, "the lease is short")
    with primary.paused("all"):
        began = now()
        time.sleep(0.45)
    check_duration(now() - began, below=0.55)
    cluster.wait_for(lambda: primary.lease_deadline() > now() + 1.5, "the lease is longer")
    assert primary.lease_status()["state"]["lease"]["grant"] == lease["grant"]


def test_no_node_takes_over_before_the_deadline(expiring: Cluster) -> None:
    primary = expiring.primary
    with primary.paused("lease"):
        last = primary.lease_deadline()
        new = expiring.wait_primary(expiring.others(primary))
        assert now() > last > 0, "it could still have acted"
    assert expiring.wait_settled() is new


@pytest.mark.exhaustive
def test_the_newest_data_wins_after_the_deadline(expiring: Cluster) -> None:
    """The node that is behind can win, too, once it has fetched the write."""
    primary = expiring.primary
    behind = expiring.replica
    behind.kill("all")
    write(primary, INSERT)
    expiring.wait_equal()
    position = primary.position()
    last = primary.lease_deadline()
    primary.kill("all")
    behind.kill_remaining()
    behind.start()
    assert expiring.wait_primary().position() == position
    assert now() > last > 0, "it could still have acted"


def test_without_a_majority_the_primary_leaves_before_its_deadline(expiring: Cluster) -> None:
    primary, (second, third) = expiring.primary, expiring.replicas
    with second.paused("lease"), third.paused("lease"):
        last = primary.lease_deadline()
        expiring.wait_for(lambda: not primary.is_primary(), "it is not the primary")
        assert now() < last + TTL / 2  # one renewal may have been committed at the same time
        primary.wait_for_line("Lost the lease")
    write(expiring.wait_settled(), INSERT)
    expiring.wait_equal()
