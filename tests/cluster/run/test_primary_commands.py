"""`--on-primary` commands of a Raft cluster: they end before another node starts its own."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from litefs_django._litefs.system.file_lock import FileLock, commit_lock_path
from tests.cluster.run.applications import WRITTEN, python
from tests.cluster.run.nodes import DATABASE, SupervisedNode, primary_of, raft_nodes

pytestmark = pytest.mark.cluster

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

# Saves the result of its task after SIGTERM, like a worker of django-tasks.
SAVES_RESULT = """
import signal, time
import django
django.setup()
from django.contrib.auth.models import Group
stopping = []
signal.signal(signal.SIGTERM, lambda *args: stopping.append(1))
print("task is running", flush=True)
while not stopping:
    time.sleep(0.01)
time.sleep(0.5)
Group.objects.get_or_create(name="result")
"""


@pytest.fixture
def nodes(tmp_path: Path, litefs_binary: Path) -> Iterator[list[SupervisedNode]]:
    """Three nodes, not started."""
    with ExitStack() as stack:
        yield [stack.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary)]


def promote_another(nodes: list[SupervisedNode], primary: SupervisedNode) -> SupervisedNode:
    """Make another node the primary. Try again if a node does not answer in time, as on a loaded machine."""
    other = next(node for node in nodes if node is not primary)
    other.wait_for(lambda: other.run_command("litefs_promote").returncode == 0, f"{other.name} is promoted")
    return other


@pytest.mark.slow
def test_commands_never_run_on_two_nodes(nodes: list[SupervisedNode], tmp_path: Path) -> None:
    path = tmp_path / "notes"
    path.touch()
    options = "--on-primary", shlex.join(python(ALONE, str(path)))
    for node in nodes:
        node.litefs["STOP_TIMEOUT"] = 10
        node.start(*options)

    def after_start(change: Callable[[], object]) -> None:
        count = path.read_text().count("started")
        change()
        nodes[0].wait_for(lambda: path.read_text().count("started") > count, "the command has started")

    def fail_to_promote() -> None:
        primary = primary_of(nodes)
        other = next(node for node in nodes if node is not primary)
        with closing(FileLock(commit_lock_path(primary.run_path, DATABASE))) as commit:
            assert commit.acquire(10)
            done = other.run_command("litefs_promote")
        assert f"Timed out waiting for a commit on {DATABASE}. {primary.name} is still the primary." in done.stdout

    after_start(lambda: None)
    after_start(lambda: os.kill(primary_of(nodes).pid, signal.SIGHUP))  # loads new code
    after_start(fail_to_promote)
    after_start(lambda: promote_another(nodes, primary_of(nodes)))
    after_start(lambda: primary_of(nodes).litefs_process().kill())
    for end in (SupervisedNode.stop, SupervisedNode.kill):
        primary = primary_of(nodes)
        after_start(lambda: end(primary))  # noqa: B023
        primary.start_and_wait(*options)
    assert "runs twice" not in path.read_text()


@pytest.mark.slow
def test_a_task_saves_its_result_before_a_change_of_primary(nodes: list[SupervisedNode]) -> None:
    for node in nodes:
        node.start("--migrate", "--on-primary", shlex.join(python(SAVES_RESULT)))
    for node in nodes:
        node.wait_for_line("app | ")
    primary = primary_of(nodes)
    primary.wait_for_line("primary-1 | task is running")
    other = promote_another(nodes, primary)
    assert primary.found("primary-1 exited: exit code 0"), primary.output()
    with other.popen(python(WRITTEN), stdout=subprocess.PIPE) as reader:
        assert "has result" in reader.communicate()[0]
