"""The primary's role while the replicas are stopping."""

import os
import signal

import pytest

from tests.support.fixtures import LONG_LEASE, MakeCluster

pytestmark = pytest.mark.slow


@pytest.mark.exhaustive
def test_stopping_replicas_do_not_replace_a_stopped_primary(make_cluster: MakeCluster) -> None:
    """If all nodes restart, a replica could write what no other node receives, and store that in the backup."""
    cluster = make_cluster(LEASE_TTL=LONG_LEASE, DRAIN_TIME=0)
    primary, *replicas = cluster.nodes
    for node in replicas:
        node.litefs |= {"DRAIN_TIME": 300, "STOP_TIMEOUT": 600}
    cluster.start()
    cluster.promote(primary)
    cluster.wait_voting()
    cluster.wait_equal()
    for node in replicas:
        os.kill(node.pid, signal.SIGTERM)
    cluster.wait_for(lambda: all(node.node_file.is_stopping() for node in replicas), "the replicas are stopping")

    assert primary.stop() == 0
    primary.start_and_wait()
    assert cluster.wait_primary() is primary
