"""A machine whose processor is overloaded."""

from __future__ import annotations

import os
import subprocess
from contextlib import ExitStack

import pytest

from tests.cluster.raft.cluster import RaftCluster
from tests.cluster.raft.writers import Outcome, now

pytestmark = [pytest.mark.cluster, pytest.mark.raft]


@pytest.mark.exhaustive  # it would starve the tests that run beside it
def test_the_primary_keeps_its_role(cluster: RaftCluster) -> None:
    before, began = cluster.primary.lease_status(), now()
    with ExitStack() as stack:
        for _ in range(18 * len(os.sched_getaffinity(0))):
            busy = subprocess.Popen(["sh", "-c", "while :; do :; done"], start_new_session=True)
            stack.enter_context(busy)
            stack.callback(busy.kill)
        cluster.wait_for_writes(cluster.nodes, began + 25)
    after = cluster.primary.lease_status()
    print(cluster.finish())
    assert (after["state"]["grants"], after["term"]) == (before["state"]["grants"], before["term"])
    assert all(write.outcome is Outcome.ACKNOWLEDGED for write in cluster.writes if write.began > began)
