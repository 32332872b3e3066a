"""Times of litefs_run's stops and restarts."""

import signal
import time

import pytest

from litefs_django.system.file_lock import FileLock, commit_lock_path
from tests.support.applications import IGNORES_SIGTERM, READER, WRITERS, acknowledged, python
from tests.support.fixtures import MakeCluster
from tests.support.metrics import WITH_METRICS, samples
from tests.support.node import DATABASE, Node
from tests.support.verdicts import check_duration


@pytest.fixture
def node(make_cluster: MakeCluster) -> Node:
    """A cluster of one node, not started."""
    return make_cluster(1).nodes[0]


def test_application_that_ignores_sigterm(node: Node) -> None:
    """It is killed with its descendants, before STOP_TIMEOUT."""
    node.litefs["STOP_TIMEOUT"] = 10
    node.start(application=python(f"import os; os.fork(); {IGNORES_SIGTERM}"))
    node.wait_for_line("app | ready", count=2)
    node.children()
    started = time.monotonic()
    assert node.stop() == 128 + signal.SIGKILL
    check_duration(time.monotonic() - started, at_least=7.5, below=15)
    assert node.found("LiteFS exited: exit code 0")
    node.assert_nothing_left()


def test_clean_restart_under_writers(node: Node) -> None:
    """LiteFS exits with 0, and no acknowledged write is lost."""
    written: set[str] = set()
    for _ in range(2):
        node.start(application=python(WRITERS, "8"))
        node.wait_for_line("app | wrote", count=50)
        started = time.monotonic()
        assert node.stop() == 0, node.output()
        check_duration(time.monotonic() - started, below=8)
        assert len(node.found("LiteFS exited: exit code 0")) == 1, node.output()
        assert not node.found("app | failed")
        written |= acknowledged(node.output())
        node.assert_nothing_left()
    node.start_and_wait()
    assert written <= set(node.tags())


@pytest.mark.exhaustive
def test_hanging_commit(make_cluster: MakeCluster) -> None:
    """The stop waits neither for it nor for a node that does not answer."""
    cluster = make_cluster(2, election="static")
    node = cluster.primary
    cluster.start("--bootstrap", nodes=[node])
    commit_lock = FileLock(commit_lock_path(node.run_path, "db.sqlite3"))
    assert commit_lock.acquire(5)
    started = time.monotonic()
    assert node.stop() == 0
    check_duration(time.monotonic() - started, below=3)
    commit_lock.close()
    assert node.found(f"commit: {DATABASE}")
    assert node.found("litefs_run | no other node confirmed that it has all transactions")
    assert node.found("LiteFS exited: exit code 0")
    node.assert_nothing_left()


@pytest.mark.exhaustive
def test_litefs_killed_under_a_reader(node: Node) -> None:
    """The application keeps running and reconnects. Files that LiteFS has not finished are deleted."""
    node.start_and_wait(application=python(READER))
    application = node.application_process()
    unfinished = node.data / "dbs" / DATABASE / "ltx" / "00000000000000ff-00000000000000ff.ltx.42.tmp"
    unfinished.touch()
    for count in (1, 2):
        node.crash_litefs()
        node.wait_for_line("LiteFS exited: SIGKILL", count=count)
        node.wait_for_line("s: connected", count=count + 1)
        assert not unfinished.exists()
    assert application.is_running()
    # A statement in flight can hang for SQLite's 10 s, once per kill.
    slow = [line for line in node.found("app | ") if float(line.split()[2]) > 1]
    assert len(slow) <= 2, node.output()
    assert node.stop() == 0
    node.assert_nothing_left()


@pytest.mark.exhaustive
def test_restart_delay_of_litefs_grows(make_cluster: MakeCluster) -> None:
    (node,) = make_cluster(1, election="static").nodes
    node.start_and_wait()
    restarts: list[float] = []
    for _ in range(4):
        killed = time.monotonic()
        node.crash_litefs()
        restarts.append(time.monotonic() - killed)
    check_duration(restarts[0], below=0.5)
    check_duration(restarts[3], at_least=0.5, below=3)
    assert node.stop() == 0


@pytest.mark.exhaustive
def test_replica_waits_for_its_primary(make_cluster: MakeCluster) -> None:
    """It logs the reason every second. SIGTERM stops it, although LiteFS itself ignores SIGTERM then."""
    primary, replica = make_cluster(2, election="static").nodes
    replica.start()
    for second in range(1, 4):
        replica.wait_for_line(f"({second} s)")
    url = f"https://127.0.0.1:{primary.member['RELAY_PORT']}/info"
    assert replica.found(f"litefs_run | waiting for node1, the PRIMARY: {url} did not answer: Connection refused (3 s)")
    assert not replica.found("app |")
    litefs = replica.litefs_process()
    stopped = time.monotonic()
    assert replica.stop() == 0
    check_duration(time.monotonic() - stopped, below=2)
    assert not litefs.is_running()
    replica.assert_nothing_left()
    replica.start()
    replica.wait_for_line("(1 s)")
    primary.start_and_wait()
    replica.wait_ready()
    replica.wait_for(lambda: replica.follows(primary), "it follows the primary")
    # A restarted LiteFS serves its data even without a primary.
    primary.kill()
    replica.crash_litefs()
    assert replica.stop() == 0


@pytest.mark.exhaustive
def test_metrics_while_litefs_hangs(start_cluster: MakeCluster) -> None:
    replica = start_cluster(2, **WITH_METRICS).replica
    with replica.paused("litefs"):
        began = time.monotonic()
        found = samples(replica)
        check_duration(time.monotonic() - began, below=4)
    assert found["litefs_django_up", ""] == 0
    assert found["litefs_django_free_disk_bytes", ""] > 0
    assert ("litefs_db_txid", "db.sqlite3") not in found
