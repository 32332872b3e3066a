"""SYNCHRONOUS_MODE: the primary fails while its standby is not ready to take over."""

import pytest

from tests.faults.actions import open_transaction, without_power
from tests.support.cluster import Cluster
from tests.support.node import DATABASE, Node
from tests.support.traffic import Traffic
from tests.support.verdicts import check_duration
from tests.support.visitor import now


def is_ahead(node: Node, other: Node) -> bool:
    ahead, behind = node.position(), other.position()
    return ahead is not None and behind is not None and ahead > behind


@pytest.mark.exhaustive
def test_the_standby_reads_while_the_primary_fails(hosts: Cluster) -> None:
    """Its LiteFS has not applied the last writes, and only this node may become the primary: the read is canceled."""
    primary, standby = hosts.primary, hosts.standby
    with Traffic(hosts.nodes) as traffic, traffic.disturbed(), open_transaction(standby) as reading:
        traffic.wait_for_writes([primary], now() + 0.5)  # they wait for the read
        failed = now()
        primary.kill("all")
        check_duration(traffic.wait_for_writes(hosts.others(primary)).ended - failed, below=20)
        assert "ReadCanceled" in reading.communicate(timeout=15)[0]
        hosts.start()
    traffic.check(hosts)


@pytest.mark.exhaustive
def test_a_replica_is_ahead_of_the_standby(hosts: Cluster) -> None:
    """The standby fetches what it lacks, so that the replica need not copy the database."""
    primary, standby = hosts.primary, hosts.standby
    (replica,) = hosts.others(primary, standby)
    snapshots = len(replica.found("snapshot received"))
    with Traffic(hosts.nodes) as traffic, traffic.disturbed():
        # The primary notices this only after 1.5 s.
        hosts.network.fail(cut=[(hosts.host(primary), hosts.host(standby))])
        cut = now()
        hosts.wait_for(lambda: now() > cut + 2 * traffic.pause and is_ahead(replica, standby), "the replica is ahead")
        with without_power(hosts, primary):
            assert traffic.wait_for_writes([standby, replica]).by == standby.name
            assert standby.found(f"missing transaction(s) of {DATABASE} from {replica.name}")
            assert len(replica.found("snapshot received")) == snapshots
        hosts.start()
    traffic.check(hosts)


def test_the_primary_and_the_standby_fail(hosts: Cluster) -> None:
    """The restarted standby takes over."""
    primary, standby = hosts.primary, hosts.standby
    with Traffic(hosts.nodes) as traffic, traffic.disturbed():
        primary.kill("all")
        standby.kill_remaining()
        standby.start()
        assert traffic.wait_for_writes(hosts.others(primary)).by == standby.name
        hosts.start()
    traffic.check(hosts)


@pytest.mark.exhaustive  # the cases of table.py follow each other, too, but only after all nodes vote
def test_the_primary_and_then_its_successor_fail(hosts: Cluster) -> None:
    with Traffic(hosts.nodes) as traffic, traffic.disturbed():
        for _ in range(2):
            primary, standby = hosts.primary, hosts.standby
            primary.kill("all")
            assert traffic.wait_for_writes(hosts.others(primary)).by == standby.name
            hosts.start()
    traffic.check(hosts)
