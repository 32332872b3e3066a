"""The primary's role while the replicas are stopping."""

from __future__ import annotations

import os
import signal

import pytest

from tests.support.fixtures import MakeCluster
from tests.support.tags import create_tags

pytestmark = [pytest.mark.django_db(databases=[]), pytest.mark.slow]


def test_stopping_replicas_replace_only_a_failed_primary(make_cluster: MakeCluster) -> None:
    """If all nodes restart, a replica would write what no other node receives, and store that in the backup."""
    cluster = make_cluster(LEASE_TTL=3, DRAIN_TIME=0)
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

    # After its restart, a standby could not take over any more.
    primary.wait_for(primary.has_standby, "it has a standby")
    create_tags(primary, "saved")
    primary.kill_remaining()
    assert cluster.wait_primary(replicas).tags() == ["saved"]
