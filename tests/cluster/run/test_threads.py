"""Errors in the threads and tasks of running nodes. tests/system/test_threads.py checks that there are no others."""

from __future__ import annotations

import os
import resource
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from litefs_django._litefs.peers.control import ask
from tests.cluster.run.nodes import SupervisedNode, primary_of, raft_nodes
from tests.cluster.run.test_raft import CREATE, others
from tests.cluster.run.test_standby import wait_for_status

pytestmark = pytest.mark.cluster

LOOPS = {
    "application-watch",
    "control",
    "damage-watch",
    "damaged-primary-watch",
    "disk-probe",
    "disk-watch",
    "fence",
    "full-disk-watch",
    "hang-watch",
    "healing",
    "observer",
    "output",
    "own-events",
    "release",
    "sync-progress",
    "write-watch",
}
TASKS = {
    "Candidacy._announce",
    "InSyncTracker.run",
    "LeaseService._propose_renewal",
    "NodeConnections.run",
    "LocalMember.run",
    "ReceiptSender._start",
    "Relay._accept",
    "Standby.run",
    "UnreplicatedSaver._follow",
    "_Services._activate_saver",
}


@pytest.mark.slow
def test_each_thread_recovers_and_each_task_ends_its_process(tmp_path: Path, litefs_binary: Path) -> None:
    (failed := tmp_path / "failed").mkdir()
    with ExitStack() as stack:
        nodes = [stack.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary)]
        for node in nodes:
            node.litefs["NODES"][node.name]["URL"] = f"http://127.0.0.1:{node.http_port}"  # no server listens there
            node.environment["PYTHONPATH"] += f"{os.pathsep}{Path(__file__).with_name('failing')}"
            node.environment["LITEFS_TEST_FAILED"] = str(failed)
        for node in nodes:
            node.start()
        for node in nodes:
            node.wait_for_line("app | ")
        primary = primary_of(nodes)
        primary.litefs_process().kill()
        primary.wait_for(lambda: set(os.listdir(failed)) >= LOOPS | TASKS, "everything has failed once")
        primary.wait_for(lambda: not primary_of(nodes).run_command("migrate").returncode, "the cluster writes")
        wait_for_status(primary, healthy=True)
        log = "\n".join(node.output() for node in nodes)
        for name in os.listdir(failed):
            assert f"injected into {name}" in log
        assert log.count("lease process exited: exit code 3") >= len(TASKS)

        primary = primary_of(nodes)
        wait_for_status(primary, healthy=True)
        primary.kill_all()
        assert not primary_of(others(nodes, primary)).run_command("shell", "-c", CREATE.format("a")).returncode


def test_the_supervisor_survives_without_file_descriptors(node: SupervisedNode) -> None:
    node.start_and_wait("--migrate")
    supervisor, application = psutil.Process(node.pid), node.application_process()
    limits = supervisor.rlimit(resource.RLIMIT_NOFILE)
    supervisor.rlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    node.wait_for_line("cannot check the processes, retrying: [Errno 24]")
    node.litefs_process().kill()
    node.wait_for_line("LiteFS exited")
    supervisor.rlimit(resource.RLIMIT_NOFILE, limits)
    node.wait_for_line("LiteFS mounted on", 2)
    assert not node.run_command("shell", "-c", CREATE.format("a")).returncode
    node.wait_for(lambda: not ask(node.run_path, "status", timeout=30)["problems"], "all threads work again")
    assert node.application_process() == application
    assert node.stop() == 0
