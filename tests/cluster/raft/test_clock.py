"""Clocks that jump or stand still.

A wall clock that jumps by an hour does not affect the lease. It jumps for supervisor, lease process and application.
LiteFS is linked statically, so it reads the machine's clock; for its lease it uses Go's monotonic time (LiteFS v0.5.14,
store.go, monitorLeaseAsPrimary).
"""

from __future__ import annotations

import math
import shutil
import time
from pathlib import Path

import pytest

from tests.cluster.raft.clock import Clocks
from tests.cluster.raft.conftest import MakeCluster
from tests.cluster.raft.writers import Outcome, now
from tests.cluster.run.nodes import DATABASE

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.raft,
    pytest.mark.skipif(shutil.which("gcc") is None, reason="gcc is missing"),
]

HOUR = 3600


@pytest.mark.parametrize("moved", [HOUR, -HOUR])
@pytest.mark.parametrize("role", ["primary", "replica"])
@pytest.mark.ci_variants("primary--3600")
def test_wall_clock_jumps(make_cluster: MakeCluster, tmp_path: Path, role: str, moved: int) -> None:
    cluster = make_cluster()
    clocks = Clocks(cluster.nodes, tmp_path)
    with cluster:
        primary = cluster.primary
        node = primary if role == "primary" else cluster.replicas[0]
        others = [other for other in cluster.nodes if other is not node]
        clocks.move(node, moved)
        time.sleep(3 * cluster.ttl)
        # Forwarded requests from and to this node are refused, because their signatures have a time.
        cluster.wait_for_writes([primary] if role == "primary" else others, now())
        assert cluster.primary is primary
        clocks.move(node, 0)
        print(cluster.finish())


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.ci_variants("leader")
def test_other_clocks_jump_forward(make_cluster: MakeCluster, tmp_path: Path, role: str) -> None:
    """CLOCK_BOOTTIME and CLOCK_MONOTONIC of a replica jump again and again, while clients write."""
    cluster = make_cluster()
    clocks = Clocks(cluster.nodes, tmp_path)
    with cluster:
        primary = cluster.primary
        while role == "leader" and primary.lease_status()["leader"] in (primary.name, None):
            replica = cluster.replicas[0]
            assert not replica.run_command("litefs_promote", replica.name).returncode
            cluster.is_repaired()
            primary = cluster.primary
        before = primary.lease_status()
        node = next(node for node in cluster.replicas if (node.name == before["leader"]) is (role == "leader"))
        began, ahead = now(), 0
        for seconds in [2, 5, HOUR, 20] * 5:
            ahead += seconds
            clocks.move(node, 0, boottime=ahead, monotonic=ahead)
            for _ in range(3):
                cluster.wait_for_writes(cluster.nodes, now())
        after = primary.lease_status()
        print(cluster.finish())
        assert after["state"]["grants"] == before["state"]["grants"]
        assert after["term"] == before["term"]
        # A request that the node itself is forwarding at that moment reaches its timeout.
        writes = [write for write in cluster.writes if write.began > began and write.asked != node.name]
        assert not [write for write in writes if write.outcome is not Outcome.ACKNOWLEDGED]


@pytest.mark.parametrize("is_synchronous", [True, False], ids=["synchronous", "asynchronous"])
@pytest.mark.ci_variants("synchronous")
def test_paused_machine(make_cluster: MakeCluster, tmp_path: Path, is_synchronous: bool) -> None:
    """The host pauses the primary's virtual machine, with its clocks, until another node has taken over."""
    cluster = make_cluster(SYNCHRONOUS_MODE=is_synchronous)
    clocks = Clocks(cluster.nodes, tmp_path)
    with cluster:
        old, others = cluster.primary, cluster.replicas
        with cluster.stopped(old, "all"):
            paused = cluster.fails_now()
            cluster.wait_for_writes(others, paused)
            seconds = math.ceil(now() - paused)
            time.sleep(paused + seconds - now())
            clocks.move(old, -seconds, boottime=-seconds)
            # The machine finds its connections closed, and nobody tells it who the primary is.
            cluster.network.isolate(cluster.host(old))
            resumed = now()
        old.wait_for(lambda: not old.detector.is_primary(DATABASE), "the old primary has stepped down")
        late = [write for write in cluster.acknowledged() if write.by == old.name and write.ended > resumed]
        clocks.move(old, 0)
        cluster.network.heal()
        cluster.is_repaired()
        # Without the confirmation, 18. One can still come before the lease process notices the closed connections.
        assert len(late) < 3
        if is_synchronous:
            # A response can be late only if the standby received its write before the pause.
            assert not [write for write in late if write.began > resumed]
            print(cluster.finish())


def test_short_interruption(make_cluster: MakeCluster) -> None:
    """The role has to be confirmed when all connections are lost. Writes wait for that, and none fails."""
    cluster = make_cluster(ttl=10.0)
    with cluster:
        primary = cluster.primary
        cluster.network.isolate(cluster.host(primary))
        primary.wait_for_line("disconnected from a majority of nodes, blocking commits")
        cluster.network.heal()
        cluster.wait_for_writes([primary], now())
        assert cluster.primary is primary
        print(cluster.finish())
        assert all(write.outcome is Outcome.ACKNOWLEDGED for write in cluster.writes if write.asked == primary.name)
