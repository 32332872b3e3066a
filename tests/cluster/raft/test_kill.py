"""SIGKILL of one part of a node, or of all."""

from __future__ import annotations

import time
from contextlib import suppress

import psutil
import pytest

from tests.cluster.raft.cluster import PARTS, RaftCluster
from tests.cluster.raft.conftest import asynchronous
from tests.cluster.raft.writers import now

pytestmark = pytest.mark.cluster

# Seconds from the supervisor's log line until it has the commit locks, on a busy machine.
LOCKING = 0.1


@pytest.mark.slow
@pytest.mark.parametrize(
    "part", ["litefs", "all", *(pytest.param(part, marks=pytest.mark.raft) for part in ("lease", "supervisor"))]
)
@pytest.mark.ci_variants("litefs", "all", "lease")  # the other processes die with the supervisor
def test_kill_on_the_primary(cluster: RaftCluster, part: str) -> None:
    """Another node takes over. A restarted lease process may also renew the lease in time."""
    primary, replicas = cluster.primary, cluster.replicas
    failed = cluster.fails_now()
    cluster.kill(primary, part)
    cluster.wait_for_writes(replicas, failed)
    if part in ("supervisor", "all"):
        cluster.restart(primary)
    print(cluster.finish())


@pytest.mark.slow
@asynchronous
def test_no_commits_without_a_lease_process(cluster: RaftCluster) -> None:
    """They could not be replicated. The test kills each new lease process, so another node takes over."""
    primary = cluster.primary
    (lease,) = cluster.processes(primary, "lease")
    killed = cluster.fails_now()
    lease.kill()
    primary.wait_for_line("lease process ended, blocking commits")
    blocked = now()
    while all(write.by in ("", primary.name) for write in cluster.all_writes() if write.began > killed):
        with suppress(psutil.NoSuchProcess):
            for process in primary.lease_processes():
                process.kill()
        time.sleep(0.02)
    print(cluster.finish(may_lose=True))
    late = [write for write in cluster.lost if write.began > blocked + LOCKING]
    assert not late, late


@pytest.mark.raft
@pytest.mark.parametrize("part", PARTS)
@pytest.mark.ci_variants("all")
def test_kill_on_a_replica(cluster: RaftCluster, part: str) -> None:
    """The other nodes continue, and nothing is lost."""
    replica, primary = cluster.replicas[0], cluster.primary
    others = [node for node in cluster.nodes if node is not replica]
    failed = cluster.fails_now()
    cluster.kill(replica, part)
    cluster.wait_for_writes(others, failed)
    if part in ("supervisor", "all"):
        cluster.restart(replica)
    print(cluster.finish())
    assert cluster.primary is primary
