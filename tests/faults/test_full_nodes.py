"""A node with a full disk leaves the primary role to one with free space, and still votes."""

import shutil
from contextlib import closing

import pytest

from litefs_django.cluster.raft.raft_file import RaftFile
from tests.support.cluster import Cluster
from tests.support.connections import open_connection
from tests.support.disks import disk_with_few_inodes
from tests.support.fixtures import MakeCluster
from tests.support.health import in_sync
from tests.support.machine import exhaust_disk, fill_disk, small_disk
from tests.support.node import Node
from tests.support.project.models import Tag
from tests.support.tags import assert_all_have, create_tags

pytestmark = pytest.mark.django_db(databases=[])

# Free bytes with which a disk counts as full, but LiteFS still runs.
ALMOST_FULL = 1 << 19


@pytest.fixture
def cluster(shared_cluster: MakeCluster) -> Cluster:
    return shared_cluster(disks=lambda path: small_disk(path, 16))  # the spool takes 8 MB


@pytest.mark.exhaustive
def test_switches_over_to_a_node_with_free_space(cluster: Cluster) -> None:
    old, (full, free) = cluster.primary, cluster.replicas
    filler = fill_disk(full.data, ALMOST_FULL)
    fillers = [fill_disk(old.data)]
    free.wait_for(free.is_primary, "the node with free space is the primary")
    create_tags(free, "one")

    # All disks are full: the primary stays, logs it once, and switches over once another node has free space.
    fillers.append(fill_disk(free.data, ALMOST_FULL))
    free.wait_for_line("still the primary: No other node is fit for the role.")
    filler.unlink()
    full.wait_for(full.is_primary, "the node with free space is the primary again")
    assert len(free.found("No other node is fit for the role.")) == 1
    create_tags(full, "two")

    for each in fillers:
        each.unlink()
    assert_all_have(cluster, "one", "two")


def test_a_full_disk_does_not_damage_the_database(cluster: Cluster) -> None:
    """The old primary has no room to move its last transactions from the WAL into the database file."""
    old, names = cluster.primary, [f"{number:0300}" for number in range(500)]
    with closing(open_connection(old)) as connection:
        # The database file grows by these pages once the WAL is written into it. Closing the connection does that.
        Tag.objects.using(connection.alias).bulk_create(Tag(name=name) for name in names)
        filler = fill_disk(old.data)
        old.wait_for_line("LiteFS could not write its last transactions into the database file, restarting it")
    new = cluster.wait_primary(cluster.others(old))
    create_tags(new, "one")
    filler.unlink()
    cluster.wait_settled()
    create_tags(new, "two")
    assert_all_have(cluster, *names, "one", "two")


def restart_lease_process(node: Node) -> None:
    (killed,) = node.processes("lease")
    killed.kill()
    node.wait_for(lambda: not killed.is_running() and node.votes(), "the next lease process votes", timeout=30)


def assert_takes_over(free: Node, full: Node) -> None:
    free.wait_for(free.is_primary, "the node with free space is the primary", timeout=30)
    create_tags(free, "after the failover")
    assert_has_voted(full, free)


def assert_has_voted(full: Node, free: Node) -> None:
    assert RaftFile(full.data / "raft").record.term == free.lease_status()["term"]
    assert not full.found("cannot vote")
    assert not full.found("Cannot write")


@pytest.mark.exhaustive
def test_full_standby_is_replaced_and_votes(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(disks=disk_with_few_inodes)
    primary, full = cluster.primary, cluster.standby
    (free,) = cluster.others(primary, full)
    exhaust_disk(full.data)
    primary.wait_for(lambda: primary.standby_names() == [free.name], "the other replica is the standby", timeout=30)
    create_tags(primary, "one")  # the full node cannot apply it
    restart_lease_process(full)
    fillers = exhaust_disk(full.data)
    primary.kill("all")
    free.wait_for(free.is_primary, "the node with free space is the primary", timeout=30)
    assert_has_voted(full, free)
    # It lacks a transaction, so the new primary has no standby until there is space.
    shutil.rmtree(fillers)
    free.wait_for(free.has_standby, "the other node is the standby", timeout=30)
    create_tags(free, "two")


@pytest.mark.exhaustive
def test_full_standby_passes_the_role_on(cluster: Cluster) -> None:
    """The primary fails before it has replaced its standby, so no other node may take over."""
    primary, full = cluster.primary, cluster.standby
    (free,) = cluster.others(primary, full)
    primary.kill("all")
    fillers = exhaust_disk(full.data)
    assert_takes_over(free, full)
    shutil.rmtree(fillers)


@pytest.mark.exhaustive
def test_full_witness_votes(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(disks=disk_with_few_inodes, witnesses=1)
    primary, free, full = cluster.primary, cluster.replica, cluster.nodes[-1]
    exhaust_disk(full.data)
    restart_lease_process(full)
    primary.kill("all")
    assert_takes_over(free, full)


@pytest.mark.exhaustive
def test_node_with_space_wins(start_cluster: MakeCluster) -> None:
    """Both replicas are in sync, and have the same data."""
    cluster = start_cluster(disks=disk_with_few_inodes, SYNCHRONOUS_MODE=False)
    primary, (full, free) = cluster.primary, cluster.replicas
    primary.wait_for(lambda: len(in_sync(primary)) == 3, "all nodes are in sync")
    grants = primary.lease_status()["state"]["grants"]
    exhaust_disk(full.data)
    primary.kill("all")
    assert_takes_over(free, full)
    assert free.lease_status()["state"]["grants"] == grants + 1
