"""The primary's application server hangs, while all nodes and their LiteFS work."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import psutil
import pytest

from litefs_django._litefs.system.file_lock import commit_lock_path, find_holder, writer_lock_path
from tests.cluster.raft.cluster import RaftCluster
from tests.cluster.run.nodes import DATABASE, SupervisedNode
from tests.machine import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.raft]


@contextmanager
def hanging_application(cluster: RaftCluster, node: SupervisedNode) -> Iterator[None]:
    """Stop the server between two transactions. In the middle of one, another watch restarts LiteFS instead."""
    processes = cluster.processes(node, "application")
    while True:
        with cluster.stopped(node, "application"):
            wait_until(lambda: all(each.status() == psutil.STATUS_STOPPED for each in processes), "it is stopped")
            if all(find_holder(path(node.run_path, DATABASE)) is None for path in (writer_lock_path, commit_lock_path)):
                yield
                return


def test_application_hangs(cluster: RaftCluster) -> None:
    """Another node takes over, and no write is lost. After that the server continues as that of a replica."""
    primary, replicas = cluster.primary, cluster.replicas
    with hanging_application(cluster, primary):
        cluster.wait_for_writes(replicas, cluster.fails_now())
        assert primary.found("application not responding, making "), primary.output()
    print(cluster.finish())
