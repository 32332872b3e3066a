"""Clocks that jump forward, run fast or stand still, and an overloaded processor. table.py moves wall clocks."""

import os
import subprocess
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import accumulate

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.messages import NO_STANDBY
from tests.support.node import DATABASE, Node
from tests.support.traffic import Traffic
from tests.support.visitor import now

HOUR = 3600


def elections(node: Node) -> tuple[int, int]:
    """Return the numbers of this primary's grant and of Raft's term."""
    node.wait_for(lambda: node.lease_status()["leader"] == node.name, "the primary is the leader")
    status = node.lease_status()
    return status["state"]["grants"], status["term"]


@pytest.mark.exhaustive
def test_other_clocks_jump_forward(start_cluster: MakeCluster) -> None:
    """CLOCK_BOOTTIME and CLOCK_MONOTONIC of each replica jump again and again."""
    cluster = start_cluster(server="gunicorn", clocks=True)
    primary, replicas = cluster.primary, cluster.replicas
    before = elections(primary)
    for node in replicas:
        with Traffic(cluster.nodes) as traffic, traffic.disturbed():
            for ahead in accumulate([2, 5, HOUR, 20] * 3):
                cluster.clocks.move(node, 0, boottime=ahead, monotonic=ahead)
                traffic.wait_for_writes(since=now() + 0.1)
        traffic.check(cluster)
        assert elections(primary) == before
        # A request that the node itself is forwarding at that moment reaches its timeout.
        assert {write.status for write in traffic.visits if write.asked != node.name} == {200}


@pytest.mark.exhaustive
def test_primary_keeps_its_grant(start_cluster: MakeCluster) -> None:
    """All clocks of a replica and of a witness move at once."""
    cluster = start_cluster(witnesses=1, clocks=True)
    primary, started = cluster.primary, now()
    first = primary.lease_status()["state"]["lease"]
    primary.forget_output()

    def is_renewed(times: int, offset: Callable[[float], float]) -> bool:
        ahead = offset(now() - started)
        for node in set(cluster.nodes) - {primary}:
            cluster.clocks.move(node, ahead, boottime=ahead, monotonic=ahead)
        lease = primary.lease_status()["state"]["lease"]
        assert lease
        assert lease["grant"] == first["grant"]
        return bool(lease["renewals"] >= first["renewals"] + times)

    # At this speed, the lease would expire between two renewals.
    cluster.wait_for(partial(is_renewed, 4, lambda seconds: 1.5 * seconds), "renewals with clocks 2.5 times as fast")
    cluster.wait_for(partial(is_renewed, 8, lambda seconds: HOUR * int(2 * seconds)), "renewals with jumping clocks")
    primary.tag("afterwards")
    assert not primary.found("blocking commits")
    assert not primary.found(NO_STANDBY)


def pause_machine(cluster: Cluster) -> tuple[Traffic, list[float]]:
    """Pause the primary's virtual machine, with its clocks, until another node has taken over.

    Return the traffic, and for each write that the node acknowledges later, how long after the pause it began.
    """
    old = cluster.primary
    with Traffic(cluster.nodes) as traffic, traffic.disturbed() as paused:
        with old.paused("all"):
            traffic.wait_for_writes(cluster.others(old))
            # The machine finds its connections closed, and nobody tells it who the primary is.
            cluster.network.isolate(cluster.host(old))
            resumed = now()
            cluster.clocks.move(old, paused - resumed, boottime=paused - resumed)
        old.wait_for(lambda: not old.detector.is_primary(DATABASE), "the old primary has stepped down")
        late = [write for write in traffic.acknowledged() if write.by == old.name and write.ended > resumed]
        cluster.clocks.move(old, 0)
        cluster.network.heal()
    # Without the confirmation, 18. One can still come before the lease process notices the closed connections.
    assert len(late) < 3
    return traffic, [write.began - resumed for write in late]


def test_paused_machine(asgi_hosts: Cluster) -> None:
    """A response can be late only if the standby received its write before the pause."""
    traffic, late = pause_machine(asgi_hosts)
    assert all(seconds <= 0 for seconds in late)
    traffic.check(asgi_hosts)


@pytest.mark.exhaustive
def test_paused_machine_without_a_standby(asynchronous_hosts: Cluster) -> None:
    pause_machine(asynchronous_hosts)


@pytest.mark.exhaustive
@pytest.mark.alone  # it would starve the tests that run beside it
def test_the_primary_keeps_its_role_on_a_busy_machine(hosts: Cluster) -> None:
    before = elections(hosts.primary)
    with Traffic(hosts.nodes) as traffic, ExitStack() as stack:
        for _ in range(18 * len(os.sched_getaffinity(0))):
            busy = stack.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"], start_new_session=True))
            stack.callback(busy.kill)
        traffic.wait_for_writes(since=now() + 25)
    traffic.check(hosts)
    assert elections(hosts.primary) == before
