"""Faults without SYNCHRONOUS_MODE, which may lose writes."""

import time
from contextlib import suppress

import psutil
import pytest

from litefs_django.ipc.node_file import name_digest
from tests.faults.actions import open_transaction
from tests.support.cluster import Cluster
from tests.support.node import Node
from tests.support.traffic import Traffic
from tests.support.visitor import Visitor, now

# Seconds from the supervisor's log line until it has the commit locks, on a busy machine.
LOCKING = 0.1


@pytest.mark.exhaustive
def test_no_commits_without_a_lease_process(asynchronous_hosts: Cluster) -> None:
    """They could not be replicated. The test kills each new lease process, so another node takes over."""
    cluster, primary = asynchronous_hosts, asynchronous_hosts.primary
    with Traffic(cluster.nodes) as traffic, traffic.disturbed(may_lose=True) as killed:
        primary.kill("lease")
        primary.wait_for_line("lease process ended, blocking commits")
        blocked = now()
        while all(write.by == primary.name for write in traffic.acknowledged(killed)):
            with suppress(psutil.NoSuchProcess):
                for process in primary.processes("lease"):
                    process.kill()
            time.sleep(0.02)
    traffic.check(cluster)
    assert not [write for write in traffic.lost if write.began > blocked + LOCKING]


def isolate_with_later_writes(cluster: Cluster) -> Node:
    """Return a primary that is cut off, with transactions that no other node has."""
    for _ in range(5):
        primary = cluster.wait_settled()
        cluster.network.isolate(cluster.host(primary))
        if all(Visitor("other").write(primary).by == primary.name for _ in range(5)):
            return primary
        cluster.network.heal()  # on a busy machine, the lease has expired before the last write
        cluster.wait_equal()
    raise AssertionError("The primary has never completed the writes within its lease.")


def test_former_primary_with_another_history(asynchronous_hosts: Cluster) -> None:
    """It has as many transactions as the new primary, but not the visitor's write, so it forwards the request."""
    cluster, visitor = asynchronous_hosts, Visitor()
    primary = isolate_with_later_writes(cluster)
    successor = cluster.wait_primary(cluster.others(primary))
    assert visitor.write(successor).value == 1
    with open_transaction(primary):  # LiteFS cannot replace the database then
        cluster.network.heal()
        primary.wait_for(lambda: primary.node_file.holder() == name_digest(successor.name), "it knows the new primary")
        read = visitor.read(primary)
        assert (read.value, read.by) == (1, successor.name), read
    primary.wait_for(lambda: visitor.read(primary).by == primary.name, "the node has the new history")
    assert visitor.read(primary).value == 1


@pytest.mark.exhaustive
def test_isolated_primary(asynchronous_hosts: Cluster) -> None:
    """It loses its writes until its lease has expired, but acknowledges none after its successor."""
    cluster, primary = asynchronous_hosts, asynchronous_hosts.primary
    with Traffic(cluster.nodes) as traffic, traffic.disturbed(may_lose=True):
        cluster.network.isolate(cluster.host(primary))
        traffic.wait_for_writes(cluster.others(primary))
        cluster.network.heal()
    traffic.check(cluster)
