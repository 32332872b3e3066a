"""SIGSTOP of one part of a node, or of all, and SIGCONT later."""

from __future__ import annotations

import time

import pytest

from tests.cluster.raft.cluster import PARTS, RaftCluster

pytestmark = pytest.mark.cluster


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "times"),
    [
        ("all", 5),
        *(
            pytest.param(part, times, marks=pytest.mark.raft)
            for part in PARTS
            for times in (1, 5)
            if (part, times) != ("all", 5)
        ),
    ],
)
@pytest.mark.ci_variants("litefs-1", "lease-5")  # test_clock.py pauses the whole machine
def test_stop_on_the_primary(cluster: RaftCluster, part: str, times: int) -> None:
    """The stop lasts `times` TTLs. Afterwards the old primary acknowledges nothing."""
    primary, replicas = cluster.primary, cluster.replicas
    failed = cluster.fails_now()
    with cluster.stopped(primary, part):
        time.sleep(times * cluster.ttl)
        if times > 1:
            cluster.wait_for_writes(replicas, failed)
    print(cluster.finish())


@pytest.mark.raft
@pytest.mark.parametrize("part", PARTS)
@pytest.mark.exhaustive
def test_stop_on_a_replica(cluster: RaftCluster, part: str) -> None:
    replica, primary = cluster.replicas[0], cluster.primary
    others = [node for node in cluster.nodes if node is not replica]
    failed = cluster.fails_now()
    with cluster.stopped(replica, part):
        time.sleep(5 * cluster.ttl)
        cluster.wait_for_writes(others, failed)
    print(cluster.finish())
    assert cluster.primary is primary
