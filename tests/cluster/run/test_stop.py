"""Clean stops and exit codes of litefs_run."""

from __future__ import annotations

import os
import signal
import sqlite3
import subprocess
import sys
import time
from contextlib import closing

import pytest

from litefs_django._litefs.system.file_lock import FileLock, commit_lock_path
from tests.cluster.run.applications import IDLE, WRITERS, WRITTEN, python
from tests.cluster.run.conftest import StartNodes
from tests.cluster.run.nodes import DATABASE, SupervisedNode, wait_equal
from tests.machine import free_ports
from tests.verdicts import check_duration

pytestmark = pytest.mark.cluster


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("pass", 0),
        ("raise SystemExit(3)", 3),
        ("import os, signal; os.kill(os.getpid(), signal.SIGTERM)", 128 + signal.SIGTERM),
        ("import os, signal; os.kill(os.getpid(), signal.SIGKILL)", 128 + signal.SIGKILL),
    ],
)
def test_application_exits(node: SupervisedNode, code: str, expected: int) -> None:
    node.start(application=python(code))
    assert node.wait() == expected
    node.assert_nothing_left()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_exit_code_after_a_signal(node: SupervisedNode, number: signal.Signals) -> None:
    node.start_and_wait(application=python(IDLE, "7"))
    assert node.stop(number=number) == 7
    assert node.found("app | got SIGTERM")
    assert node.found("litefs_run | LiteFS exited: exit code 0")
    node.assert_nothing_left()


def test_exit_code_if_sigterm_kills_the_application(node: SupervisedNode) -> None:
    node.start(application=["sleep", "1000"])
    node.wait_for_line("application running, this node is the primary")
    assert node.stop() == 0


def test_application_that_ignores_sigterm(node: SupervisedNode) -> None:
    """It is killed with its descendants, before STOP_TIMEOUT."""
    node.litefs["STOP_TIMEOUT"] = 10
    ignore_sigterm = (
        "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('ready', flush=True); time.sleep(60)"
    )
    code = f"import subprocess, sys; subprocess.Popen([sys.executable, '-c', {ignore_sigterm!r}])\n{ignore_sigterm}"
    node.start_and_wait(application=python(code))
    node.wait_for_line("app | ready", count=2)
    node.children()
    started = time.monotonic()
    assert node.stop() == 128 + signal.SIGKILL
    check_duration(time.monotonic() - started, at_least=7.5, below=15)
    assert node.found("LiteFS exited: exit code 0")
    node.assert_nothing_left()


@pytest.mark.parametrize(
    "server",
    [
        ["uvicorn", "--port", "PORT", "--app-dir", "."],
        ["gunicorn", "--no-control-socket", "--bind", "127.0.0.1:PORT", "--chdir", "."],
    ],
)
def test_exit_code_of_application_servers(node: SupervisedNode, server: list[str]) -> None:
    node.directory.mkdir()
    (node.directory / "page.py").write_text("async def app(scope, receive, send): pass\nprint('loaded', flush=True)")
    port, directory = str(free_ports(1)[0]), str(node.directory)
    arguments = [directory if part == "." else part.replace("PORT", port) for part in server]
    node.start_and_wait(application=[sys.executable, "-m", *arguments, "page:app"])
    node.wait_for_line("app | loaded")  # before that, a worker of gunicorn ignores SIGTERM
    assert node.stop() == 0
    node.assert_nothing_left()


@pytest.mark.slow
def test_clean_restart_under_writers(node: SupervisedNode) -> None:
    """LiteFS exits with 0, and no acknowledged write is lost."""
    acknowledged: set[str] = set()
    node.start("--migrate", application=["true"])
    assert node.wait() == 0
    for _ in range(2):
        node.start(application=python(WRITERS, "8"))
        node.wait_for_line("app | wrote", count=50)
        started = time.monotonic()
        assert node.stop() == 0, node.output()
        check_duration(time.monotonic() - started, below=8)
        assert len(node.found("LiteFS exited: exit code 0")) == 1, node.output()
        assert not node.found("app | failed")
        acknowledged |= {line.split()[-1] for line in node.found("app | wrote")}
        node.assert_nothing_left()
    node.start(application=python(WRITTEN))
    assert node.wait() == 0
    assert acknowledged <= {line.split()[-1] for line in node.found("app | has")}


@pytest.mark.slow
def test_writers_outside_of_litefs_run(node: SupervisedNode) -> None:
    """Their commits are blocked, then they lose the mount. No write is lost or of unknown outcome."""
    node.start_and_wait("--migrate")
    writers = node.popen(python(WRITERS, "4", "1000000"), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    with writers:
        assert writers.stdout is not None
        lines = [writers.stdout.readline() for _ in range(20)]
        directory = os.open(node.mount, os.O_RDONLY)  # the writers may close their files before the unmount
        code = node.stop()
        os.close(directory)
        os.killpg(writers.pid, signal.SIGKILL)
        lines += writers.stdout.readlines()
    assert code == 0
    assert node.found("LiteFS exited: exit code 1"), node.output()
    assert node.found("another process has open files")
    node.assert_nothing_left()
    node.start(application=python(WRITTEN))
    assert node.wait() == 0
    found = {line.split()[-1] for line in node.found("app | has")}
    assert {line.split()[-1] for line in lines if line.startswith("wrote")} <= found
    assert not [line for line in lines if "CommitOutcomeUnknown" in line]


def test_hanging_commit(start_nodes: StartNodes) -> None:
    """The stop waits neither for it nor for a node that does not answer."""
    node, _ = start_nodes(2)
    node.start_and_wait("--migrate")
    commit_lock = FileLock(commit_lock_path(node.run_path, "db.sqlite3"))
    assert commit_lock.acquire(5)
    started = time.monotonic()
    assert node.stop() == 0
    check_duration(time.monotonic() - started, below=3)
    commit_lock.close()
    assert node.found("litefs_run | timed out waiting for a commit: db.sqlite3")
    assert node.found("litefs_run | no other node confirmed that it has all transactions")
    assert node.found("LiteFS exited: exit code 0")
    node.assert_nothing_left()


@pytest.mark.slow
def test_replica_that_lags(start_nodes: StartNodes) -> None:
    """The stop waits until the replica has the last transaction. Here, a read blocks replication for a while."""
    primary, replica = start_nodes(2)
    for node in (primary, replica):
        node.start_and_wait("--migrate")
    wait_equal([primary, replica])
    with closing(sqlite3.connect(f"file:{replica.mount / DATABASE}?mode=ro", uri=True)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM sqlite_schema").fetchone()
        with closing(sqlite3.connect(primary.mount / DATABASE)) as writer:
            writer.execute("CREATE TABLE last (x)")
        position = primary.detector.position(DATABASE)
        assert replica.detector.position(DATABASE) != position
        os.kill(primary.pid, signal.SIGTERM)
        primary.wait_for_line("waiting for replication")
        time.sleep(2)
    assert primary.wait() == 0
    assert replica.detector.position(DATABASE) == position
    assert not primary.found("no other node confirmed"), primary.output()
    assert replica.stop() == 0
