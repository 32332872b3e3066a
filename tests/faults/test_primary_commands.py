"""`--on-primary` commands during failures."""

import os
import shlex
import signal
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import psutil
import pytest

from litefs_django.system.file_lock import FileLock, commit_lock_path
from tests.support.applications import IDLE, python
from tests.support.fixtures import MakeCluster
from tests.support.machine import suspend
from tests.support.node import DATABASE, Node
from tests.support.verdicts import check_duration

# Takes 0.5 s to stop. The process holds a lock on the file, so a second process notices the first.
ALONE = """
import fcntl, signal, sys, time
notes = open(sys.argv[1], "a", buffering=1)
try:
    fcntl.flock(notes, fcntl.LOCK_EX | fcntl.LOCK_NB)
except BlockingIOError:
    sys.exit(print("runs twice", file=notes))
stopping = []
signal.signal(signal.SIGTERM, lambda *args: stopping.append(1))
print("started", file=notes)
while not stopping:
    time.sleep(0.01)
time.sleep(0.5)
print("ended", file=notes)
"""


def test_commands_never_run_on_two_nodes(make_cluster: MakeCluster, tmp_path: Path) -> None:
    path = tmp_path / "notes"
    path.touch()
    options = "--on-primary", shlex.join(python(ALONE, str(path)))
    cluster = make_cluster(STOP_TIMEOUT=10)

    @contextmanager
    def starting_the_command() -> Iterator[None]:
        count = path.read_text().count("started")
        yield
        cluster.wait_for(lambda: path.read_text().count("started") > count, "the command has started")

    with starting_the_command():
        cluster.start(*options)
    primary = cluster.primary
    with starting_the_command():
        os.kill(primary.pid, signal.SIGHUP)  # loads new code
    with starting_the_command(), closing(FileLock(commit_lock_path(primary.run_path, DATABASE))) as commit:
        assert commit.acquire(10)
        done = cluster.replica.run_command("litefs_promote")
        assert (done.returncode, primary.is_primary()) == (1, True)
        assert f"commit on {DATABASE}" in done.stdout
    with starting_the_command():
        cluster.promote(cluster.replica)
    for end in (Node.crash_litefs, Node.stop, Node.kill):
        with starting_the_command():
            end(cluster.primary)
        cluster.start(*options)
    assert "runs twice" not in path.read_text()


@pytest.mark.exhaustive
def test_restart_delay_of_a_command_grows(make_cluster: MakeCluster) -> None:
    node, replica = make_cluster(2, election="static").nodes
    marked = "sh -c 'echo process $$; exec sleep 1000'"
    node.start_and_wait("--bootstrap", "--on-primary", marked, "echo done")
    replica.start_and_wait("--on-primary", marked)

    def started(count: int) -> psutil.Process:
        return psutil.Process(int(node.wait_for_line("primary-1 | process", count).split()[-1]))

    for count in (1, 2, 3):
        started(count).kill()
    worker = started(4)
    node.wait_for_line("primary-2 | done", count=4)
    ended = len(node.found("primary-2 exited: exit code 0"))
    assert 3 <= ended < 10
    # The command ends with the role, and starts again with it.
    node.crash_litefs()
    node.wait_for(node.is_primary, "it is the primary again")
    assert started(5).is_running()
    assert not worker.is_running()
    assert node.stop() == 0
    assert not replica.found("primary-1")
    assert replica.stop() == 0
    node.assert_nothing_left()


@pytest.mark.exhaustive
def test_command_stops_while_litefs_hangs(make_cluster: MakeCluster) -> None:
    """Another node could be the primary meanwhile."""
    (node,) = make_cluster(1, LEASE_TTL=30).nodes
    node.start_and_wait("--on-primary", shlex.join(python(IDLE)))
    node.wait_for_line("primary-1 | application runs")
    litefs = node.litefs_process()
    suspend(litefs.pid)
    node.wait_for_line("primary-1 exited")
    assert node.node_file.generation() is not None
    litefs.resume()
    node.wait_for_line("primary-1 | application runs", count=2)
    suspend(litefs.pid)
    started = time.monotonic()
    assert node.stop() == 0
    check_duration(time.monotonic() - started, below=8)
    node.assert_nothing_left()
