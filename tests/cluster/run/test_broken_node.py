"""A node that cannot store writes gives up its role, whatever the reason, and the status says what is wrong."""

from __future__ import annotations

import resource
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import psutil
import pytest

from litefs_django._litefs.peers.control import ask
from tests.cluster.raft.cluster import tags
from tests.cluster.run.nodes import DATABASE, SupervisedNode, primary_of, raft_nodes, static_nodes, wait_equal
from tests.cluster.run.test_raft import others, status
from tests.disks import disk_problem, frozen, loop_disk
from tests.requirements import require

pytestmark = pytest.mark.cluster

_WRITE = "from tests.cluster.models import Tag; Tag.objects.create(name={!r})"
_BLOCKED_WRITE = """
import threading
from django.db import connection
connection.ensure_connection()
connection.connection.create_function("block", 0, threading.Event().wait)
connection.cursor().execute("INSERT INTO cluster_tag (name) VALUES (block())")
"""


@contextmanager
def running(nodes: list[SupervisedNode]) -> Iterator[list[SupervisedNode]]:
    """Start the nodes, each with a disk of its own for DATA_PATH."""
    require(disk_problem())
    with ExitStack() as stack:
        for node in nodes:
            stack.enter_context(loop_disk(node.data))
            stack.enter_context(node).start()
        for node in nodes:
            node.wait_for_line("app | ")
        assert not primary_of(nodes).run_command("migrate", "--run-syncdb").returncode
        wait_until_healthy(nodes)
        yield nodes


@pytest.fixture
def nodes(tmp_path: Path, litefs_binary: Path) -> Iterator[list[SupervisedNode]]:
    with running(raft_nodes(3, tmp_path, litefs_binary)) as nodes:
        yield nodes


@pytest.fixture
def only_node(tmp_path: Path, litefs_binary: Path) -> Iterator[SupervisedNode]:
    with running(static_nodes(1, tmp_path, litefs_binary)) as (node,):
        yield node


@contextmanager
def started(node: SupervisedNode, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Run Python on the node during the block."""
    with node.popen([sys.executable, *arguments], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


def write(node: SupervisedNode, name: str) -> bool:
    done = node.run_command("shell", "-c", _WRITE.format(name))
    sys.stdout.write(f"{done.stdout}\n{node.output()}")  # for the report of a failure
    return not done.returncode


def problems(node: SupervisedNode) -> str:
    return " ".join(message for message, _ in ask(node.run_path, "status", timeout=30)["problems"])


def wait_until_healthy(nodes: list[SupervisedNode]) -> None:
    wait_equal(nodes)
    primary = primary_of(nodes)
    primary.wait_for(lambda: len(nodes) == 1 or primary.has_standby(), "there is a standby")
    primary.wait_for(lambda: status(primary)["healthy"], "the cluster is healthy")


def assert_all_have(nodes: list[SupervisedNode], *names: str) -> None:
    wait_until_healthy(nodes)
    assert [tags(node) for node in nodes] == [list(names)] * len(nodes)


@pytest.mark.slow
def test_the_disk_of_the_primary_hangs_in_a_commit(nodes: list[SupervisedNode]) -> None:
    old = primary_of(nodes)
    assert write(old, "before")
    with ExitStack() as stack:
        with frozen(old.data):
            writer = stack.enter_context(started(old, str(old.manage), "shell", "-c", _WRITE.format("hangs")))
            new = primary_of(others(nodes, old))
            assert write(new, "after")
            assert f"{old.name}: The disk of {old.data} hangs." in " ".join(status(new)["reasons"])
        assert writer.wait() != 0
    assert_all_have(nodes, "before", "after")


@pytest.mark.slow
def test_the_disk_of_the_standby_hangs_while_nothing_is_written(nodes: list[SupervisedNode]) -> None:
    primary = primary_of(nodes)
    standby, third = sorted(others(nodes, primary), key=lambda node: node.name != primary.standby_name())
    with frozen(standby.data):
        primary.wait_for(lambda: primary.standby_name() == third.name, "the third node is the standby")
        assert write(primary, "after")
    assert_all_have(nodes, "after")
    assert primary.is_primary()


@pytest.mark.slow
def test_a_primary_that_no_node_can_replace_keeps_serving_reads(only_node: SupervisedNode) -> None:
    assert write(only_node, "before")
    litefs = only_node.litefs_process()
    with closing(sqlite3.connect(only_node.mount / DATABASE)) as reader:
        reader.execute("SELECT * FROM cluster_tag").fetchall()
        with frozen(only_node.data):
            only_node.wait_for(lambda: "hangs" in problems(only_node), "the disk is reported")
            assert not status(only_node)["healthy"]
            assert reader.execute("SELECT name FROM cluster_tag").fetchall() == [("before",)]
    assert_all_have([only_node], "before")
    assert only_node.litefs_process() == litefs


def limit_files_of_litefs(node: SupervisedNode) -> None:
    """Let LiteFS fail to write beyond a file's first block. The disk works, and so do LiteFS's API and reads."""
    node.litefs_process().rlimit(resource.RLIMIT_FSIZE, (1024, 1024))


@pytest.mark.slow
def test_commits_fail_for_an_unknown_reason(nodes: list[SupervisedNode]) -> None:
    old = primary_of(nodes)
    limit_files_of_litefs(old)
    assert not write(old, "fails")
    old.wait_for(lambda: "The last write to db.sqlite3 failed" in problems(old) or not old.is_primary(), "a report")
    assert write(primary_of(others(nodes, old)), "after")
    assert old.found("writes to db.sqlite3 have been failing")
    assert_all_have(nodes, "after")


@pytest.mark.slow
def test_a_fixed_primary_restarts_litefs_if_commits_fail(only_node: SupervisedNode) -> None:
    limit_files_of_litefs(only_node)
    assert not write(only_node, "fails")
    only_node.wait_for_line("LiteFS mounted on", 2)
    assert write(only_node, "after")
    assert_all_have([only_node], "after")


@pytest.mark.slow
def test_a_commit_hangs_for_an_unknown_reason(nodes: list[SupervisedNode]) -> None:
    old = primary_of(nodes)
    with started(old, str(old.manage), "shell", "-c", _BLOCKED_WRITE):
        assert write(primary_of(others(nodes, old)), "after")
        assert old.found("a write to db.sqlite3 has made no progress")
        assert_all_have(nodes, "after")


@pytest.mark.slow
def test_a_process_is_stopped_in_its_commit(nodes: list[SupervisedNode]) -> None:
    old = primary_of(nodes)
    with started(old, "-m", "tests.cluster.killed_writer", "stopped", "1", signal.SIGSTOP.name) as writer:
        assert write(primary_of(others(nodes, old)), "after")
        assert old.found(f"process {writer.pid} is stopped in the middle of a write")
        assert_all_have(nodes, "stopped-0", "after")


_STOPPED_AFTER_COMMIT = """
import os, signal
from django.db import connection, transaction
from tests.cluster.models import Tag
pid = os.getpid()
with transaction.atomic():
    Tag.objects.create(name="stopped")
    connection.connection.transaction.confirmation.confirm = lambda *args, **kwargs: os.kill(pid, signal.SIGSTOP)
"""


def test_a_process_is_stopped_with_only_the_commit_lock(only_node: SupervisedNode) -> None:
    with started(only_node, str(only_node.manage), "shell", "-c", _STOPPED_AFTER_COMMIT) as writer:
        only_node.wait_for_line(f"process {writer.pid} is stopped in the middle of a write")
        only_node.wait_for_line("LiteFS mounted on", 2)
        assert write(only_node, "after")
        assert_all_have([only_node], "stopped", "after")


_OPEN_TRANSACTION = """
import signal
from django.db import transaction
from tests.cluster.models import Tag
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
with transaction.atomic():
    Tag.objects.create(name="long")
    signal.sigwait([signal.SIGUSR1])
"""


@pytest.mark.slow
def test_an_open_transaction_is_reported_and_not_ended(only_node: SupervisedNode) -> None:
    with started(only_node, str(only_node.manage), "shell", "-c", _OPEN_TRANSACTION) as process:
        only_node.wait_for(lambda: f"process {process.pid} has had a transaction" in problems(only_node), "a report")
        assert not status(only_node)["healthy"]
        psutil.Process(process.pid).send_signal(signal.SIGUSR1)
        assert process.wait() == 0
    with closing(sqlite3.connect(only_node.mount / DATABASE, isolation_level=None)) as shell:
        shell.executescript("BEGIN; INSERT INTO cluster_tag (name) VALUES ('shell')")
        only_node.wait_for(lambda: "a program such as dbshell" in problems(only_node), "a report")
        shell.execute("COMMIT")
    assert_all_have([only_node], "long", "shell")
