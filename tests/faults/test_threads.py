"""Errors in the threads and tasks of running nodes. The unit tests of threads.py check that there are no others."""

import os
from pathlib import Path

import pytest

from litefs_django.health.status.collecting import cluster_status
from tests.support.fixtures import MakeCluster

LOOPS = {
    "api-probe",
    "blocking-reads",
    "cluster-probe",
    "control",
    "cycle",
    "damage-watch",
    "database-probe",
    "disk-probe",
    "fence",
    "healing",
    "lock-watch",
    "observer",
    "output",
    "own-events",
    "release",
    "server-probe",
    "stderr",
    "successor-probe",
    "sync-progress",
    "write-watch",
}
TASKS = {
    "Candidacy._announce",
    "Following.activate",
    "InSyncTracker.keep_storing",
    "InSyncTracker.run",
    "LeaseService._propose_renewal",
    "NodeConnections.run",
    "LocalMember.run",
    "Relay._accept",
    "Standby.run",
    "UnreplicatedSaver._follow",
    "serve_http",
}


@pytest.mark.exhaustive
def test_each_thread_recovers_and_each_task_ends_its_process(make_cluster: MakeCluster, tmp_path: Path) -> None:
    (failed := tmp_path / "failed").mkdir()
    cluster = make_cluster(tables=False, server="gunicorn")
    for node in cluster.nodes:
        node.environment["PYTHONPATH"] += f"{os.pathsep}{Path(__file__).with_name('failing')}"
        node.environment["LITEFS_TEST_FAILED"] = str(failed)
    for node in cluster.nodes:
        node.start()
    cluster.wait_settled()
    cluster.primary.crash_litefs()
    cluster.wait_for(lambda: set(os.listdir(failed)) >= LOOPS | TASKS, "everything has failed once")

    def count(text: str) -> int:
        return sum(len(node.found(text)) for node in cluster.nodes)

    cluster.wait_for(lambda: all(count(f"injected into {name}") for name in os.listdir(failed)), "all are logged")
    cluster.wait_for(lambda: count("lease process exited: exit code 3") >= len(TASKS), "each task has ended a process")
    cluster.wait_for(lambda: all(node.votes() for node in cluster.nodes), "all nodes vote")
    cluster.wait_settled().succeed("migrate", "cluster", "--run-syncdb")
    cluster.wait_for(lambda: cluster_status(cluster.primary.settings).is_healthy, "the cluster is healthy")
    cluster.primary.kill("all")
    cluster.primary.tag("a")
