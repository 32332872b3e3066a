"""Clean stops and exit codes of litefs_run."""

import os
import signal
import sqlite3
import subprocess
import time
from contextlib import closing

import pytest

from tests.cluster.run.starting import run_once
from tests.support.applications import IDLE, WRITERS, acknowledged, python
from tests.support.damage import execute
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.node import DATABASE, Node

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("script", "code"), [("exit 3", 3), ("kill -TERM $$", 128 + signal.SIGTERM)])
def test_application_exits(node: Node, script: str, code: int) -> None:
    run_once(node, application=["sh", "-c", script], code=code)


@pytest.mark.exhaustive
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_exit_code_after_a_signal(node: Node, number: signal.Signals) -> None:
    node.start_and_wait(application=python(IDLE, "7"))
    assert node.stop(number=number) == 7
    assert node.found("app | got SIGTERM")
    assert node.found("litefs_run | LiteFS exited: exit code 0")
    node.assert_nothing_left()


@pytest.mark.exhaustive
def test_exit_code_if_sigterm_kills_the_application(node: Node) -> None:
    node.start(application=["sleep", "1000"])
    node.wait_for(lambda: node.status().get("application"), "the application runs")
    assert node.stop() == 0


@pytest.mark.exhaustive
def test_exit_code_of_uvicorn(start_cluster: MakeCluster) -> None:
    """test_new_release.py stops gunicorn."""
    node = start_cluster(1, election="static", server="uvicorn").primary
    assert node.stop() == 0
    node.assert_nothing_left()


@pytest.mark.exhaustive
def test_writers_outside_of_litefs_run(node: Node) -> None:
    """Their commits are blocked, then they lose the mount. No write is lost or of unknown outcome."""
    node.start_and_wait()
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
    node.start_and_wait()
    assert set() < acknowledged("".join(lines)) <= set(node.tags())
    assert not [line for line in lines if "CommitOutcomeUnknown" in line]


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", [DATABASE, "not-in-the-settings"])
def test_replica_that_lags(start_cluster: MakeCluster, name: str) -> None:
    """The stop waits until the replica has the last transaction. Here, a read blocks replication for a while."""
    cluster = start_cluster(2, election="static")
    primary, replica = cluster.nodes
    execute(primary.database(name), "PRAGMA journal_mode = WAL", "CREATE TABLE first (x)")
    cluster.wait_equal(name)
    with closing(sqlite3.connect(f"file:{replica.database(name)}?mode=ro", uri=True)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM sqlite_schema").fetchone()
        with closing(sqlite3.connect(primary.database(name))) as writer:
            writer.execute("CREATE TABLE last (x)")
        position = primary.position(name)
        assert replica.position(name) != position
        os.kill(primary.pid, signal.SIGTERM)
        primary.wait_for_line("waiting for replication")
        time.sleep(2)
    assert primary.wait() == 0
    assert replica.position(name) == position
    assert not primary.found("no other node confirmed"), primary.output()
    assert replica.stop() == 0


def test_clean_stop_of_the_primary_loses_nothing(make_cluster: MakeCluster) -> None:
    """The new primary has every acknowledged row, although commits do not wait for a standby."""
    cluster = make_cluster(witnesses=1, LEASE_TTL=LONG_LEASE, SYNCHRONOUS_MODE=False)
    wait = "import signal; signal.pthread_sigmask(signal.SIG_BLOCK, go := [signal.SIGUSR1])\n"
    wait += "print('waits', flush=True); signal.sigwait(go)"
    cluster.start(application=python(wait + WRITERS, "4"))
    old = cluster.primary
    os.kill(old.pid, signal.SIGUSR1)
    old.wait_for_line("app | wrote", count=100)
    assert old.stop() == 0
    assert acknowledged(old.output()) <= set(cluster.primary.tags())
