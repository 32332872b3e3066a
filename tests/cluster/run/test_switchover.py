"""Switchovers and clean restarts with a real Consul: they lose no write, and the pause is short."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from pathlib import Path

import psutil
import pytest
from django.db import transaction
from pytest_django import DjangoDbBlocker

from litefs_django._litefs.errors import SupervisorError
from litefs_django._litefs.peers.control import ask
from litefs_django._litefs.system.file_lock import FileLock, commit_lock_path
from tests.cluster.connections import create_tables
from tests.cluster.consul import ConsulAgent
from tests.cluster.models import Author
from tests.cluster.run.connections import connection_to
from tests.cluster.run.nodes import DATABASE, SupervisedNode, elected_nodes, primary_of, wait_equal
from tests.cluster.run.writing import Writers
from tests.machine import suspend
from tests.verdicts import check_duration

pytestmark = pytest.mark.consul

ROUNDS = 6
WRITERS = 8
IDLE = 2  # of them, which pause inside their transactions


def start(nodes: Sequence[SupervisedNode]) -> SupervisedNode:
    """Start the nodes and create the table. Return the primary."""
    for node in nodes:
        node.start_and_wait()
    primary = primary_of(nodes)
    with closing(connection_to(primary)) as connection:
        create_tables(connection)
    wait_equal(nodes)
    return primary


def promote(primary: SupervisedNode, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run `manage.py litefs_promote` on the primary."""
    return primary.run_command("litefs_promote", *arguments)


def check(nodes: Sequence[SupervisedNode], writers: Writers) -> None:
    """Check that each acknowledged row is on every node, once."""
    wait_equal(nodes)
    done = [write.name for write in writers.done()]
    for node in nodes:
        with closing(connection_to(node)) as connection:
            there = list(Author.objects.using(connection.alias).values_list("name", flat=True))
        assert not set(done) - set(there), f"acknowledged, but missing on {node.name}"
        assert len(there) == len(set(there)), "written twice"


@pytest.fixture(autouse=True)
def unblocked(django_db_blocker: DjangoDbBlocker) -> object:
    with django_db_blocker.unblock():
        yield


def test_switchovers_under_load(three_consul_nodes: list[SupervisedNode], tmp_path: Path) -> None:
    nodes = three_consul_nodes
    primary = start(nodes)
    with Writers(tmp_path / "writers", nodes, WRITERS, IDLE) as writers:
        for _ in range(ROUNDS):
            writers.wait_for_more(50)
            target = next(node for node in nodes if node is not primary)
            others = [node for node in nodes if node is not primary]
            nodes[0].wait_for(lambda: all(each.follows(primary) for each in others), "all follow")  # noqa: B023
            result = promote(primary, target.litefs["NODE"])
            assert result.returncode == 0, result.stdout + "\n".join(node.output() for node in nodes)
            assert f"{target.litefs['NODE']} is the primary now." in result.stdout
            primary = primary_of(nodes)
            assert primary is target
            writers.wait_for_more(20)
    check(nodes, writers)
    assert not writers.killed_by_sigbus
    for node in nodes:
        assert not node.found("LiteFS exited")
        assert node.stop() == 0
        assert len(node.found("LiteFS exited: exit code 0")) == 1, node.output()


@pytest.mark.exhaustive
def test_clean_restarts_of_the_primary_under_load(three_consul_nodes: list[SupervisedNode], tmp_path: Path) -> None:
    nodes = three_consul_nodes
    primary = start(nodes)
    with Writers(tmp_path / "writers", nodes, WRITERS, IDLE) as writers:
        for _ in range(ROUNDS):
            writers.wait_for_more(50)
            others = [node for node in nodes if node is not primary]
            nodes[0].wait_for(lambda: all(each.follows(primary) for each in others), "all follow")  # noqa: B023
            begin = time.monotonic()
            assert primary.stop() == 0
            check_duration(time.monotonic() - begin, below=8)
            # 1: the writers have open files on the mount.
            (ended,) = primary.found("LiteFS exited")
            assert ended.endswith(("exit code 0", "exit code 1")), primary.output()
            writers.wait_for_more(20)
            primary.start_and_wait()
            primary = primary_of(nodes)
    check(nodes, writers)
    for node in nodes:
        assert node.stop() == 0


@pytest.fixture
def two(consul_nodes: list[SupervisedNode]) -> tuple[SupervisedNode, SupervisedNode]:
    """The primary and the replica of a running cluster."""
    primary = start(consul_nodes)
    replica = next(node for node in consul_nodes if node is not primary)
    replica.wait_for(lambda: replica.follows(primary), "the replica follows")
    return primary, replica


@contextmanager
def held_commit_lock(node: SupervisedNode) -> Iterator[None]:
    """Hold the commit lock, like a commit of another process."""
    with closing(FileLock(commit_lock_path(node.run_path, DATABASE))) as commit_lock:
        assert commit_lock.acquire(10)
        yield


@contextmanager
def long_read(node: SupervisedNode) -> Iterator[None]:
    """Keep a read transaction open on a replica: LiteFS applies no transactions meanwhile."""
    with closing(connection_to(node)) as connection, transaction.atomic(using=connection.alias):
        assert not Author.objects.using(connection.alias).filter(name="behind").exists()
        yield


def write(node: SupervisedNode, *names: str) -> None:
    with closing(connection_to(node)) as connection:
        for name in names:
            Author.objects.using(connection.alias).create(name=name)


def start_promote(primary: SupervisedNode, replica: SupervisedNode) -> subprocess.Popen[str]:
    return primary.popen(
        [sys.executable, str(primary.manage), "litefs_promote", replica.name],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )


def check_unchanged(primary: SupervisedNode, result: subprocess.CompletedProcess[str], reason: str) -> None:
    """Check the error, and that the primary still accepts writes."""
    assert result.returncode == 1, result.stdout
    assert reason in result.stdout
    assert f"{primary.name} is still the primary." in result.stdout
    assert primary.is_primary()
    write(primary, f"after {reason}")


def check_cluster(nodes: Sequence[SupervisedNode], *names: str) -> None:
    """Check that one primary accepts writes, all nodes have these rows, and no commit lock is held."""
    write(primary_of(nodes), "afterwards")
    wait_equal(nodes)
    for node in nodes:
        with closing(connection_to(node)) as connection:
            there = set(Author.objects.using(connection.alias).values_list("name", flat=True))
        assert {*names, "afterwards"} <= there
        with held_commit_lock(node):
            pass
        assert not node.found("LiteFS exited")
    for node in nodes:
        assert node.stop() == 0


Two = tuple[SupervisedNode, SupervisedNode]


def test_hanging_commit(two: Two) -> None:
    primary, replica = two
    write(primary, "before")
    with held_commit_lock(primary):
        result = promote(primary, replica.name)
    check_unchanged(primary, result, "Timed out waiting for a commit on db.sqlite3.")
    check_cluster(two, "before")


def test_target_does_not_answer(two: Two) -> None:
    primary, replica = two
    litefs = replica.litefs_process()
    suspend(litefs.pid)
    try:
        check_unchanged(primary, promote(primary, replica.name), "did not answer within")
    finally:
        litefs.resume()
    check_cluster(two)


def test_target_is_stopped(two: Two) -> None:
    primary, replica = two
    assert replica.stop() == 0
    check_unchanged(primary, promote(primary, replica.name), "did not answer")
    replica.start_and_wait()
    check_cluster(two)


def test_target_does_not_catch_up(two: Two) -> None:
    primary, replica = two
    with long_read(replica):
        write(primary, "behind")
        result = promote(primary, replica.name)
        check_unchanged(primary, result, f"{DATABASE} is 1 transactions behind")
    assert f"waiting for {replica.name} to catch up: {DATABASE} is" in result.stdout
    check_cluster(two, "behind")


def test_target_is_no_candidate(consul_nodes: list[SupervisedNode]) -> None:
    primary, replica = consul_nodes
    replica.litefs["LITEFS_YML"] = {"lease": {"candidate": False}}
    assert start(consul_nodes) is primary
    check_unchanged(primary, promote(primary, replica.name), "node2 cannot become the primary")
    check_cluster(consul_nodes)


def test_one_switchover_at_a_time(two: Two) -> None:
    primary, replica = two
    with held_commit_lock(primary):
        first = start_promote(primary, replica)
        primary.wait_for_line("catch up")
        second = promote(primary, replica.name)
        first.communicate(timeout=30)
    assert first.returncode == 1
    assert "Another switchover is in progress" in second.stdout or "Timed out waiting for a commit" in second.stdout


def test_switchover_continues_after_its_command_is_killed(two: Two) -> None:
    primary, replica = two
    write(primary, "before")
    with held_commit_lock(primary):
        command = start_promote(primary, replica)
        primary.wait_for_line("catch up")
        command.kill()
        command.communicate()
    primary.wait_for_line("is the primary now.", timeout=60)
    assert replica.is_primary()
    check_cluster(two, "before")


def test_target_killed_before_the_handoff(two: Two) -> None:
    primary, replica = two
    write(primary, "before")
    with held_commit_lock(primary):
        command = start_promote(primary, replica)
        primary.wait_for_line("catch up")
        replica.kill()
    output, _ = command.communicate(timeout=30)
    check_unchanged(primary, subprocess.CompletedProcess([], command.returncode, output), "did not answer")
    replica.start_and_wait()
    check_cluster(two, "before")


def test_target_killed_during_the_handoff(two: Two) -> None:
    primary, replica = two
    write(primary, "before")
    command = start_promote(primary, replica)
    primary.wait_for_line("handing the lease")
    replica.kill()
    command.communicate(timeout=60)
    # Either node can have the lease. Consul releases a dead node's after one to two TTL.
    primary.wait_for(primary.is_primary, "the remaining node is the primary", timeout=60)
    write(primary, "meanwhile")
    replica.start_and_wait()
    check_cluster(two, "before", "meanwhile")


@pytest.mark.parametrize("moment", ["catch up", "handing the lease"])
@pytest.mark.ci_variants("handing the lease")
def test_primary_killed_during_a_switchover(two: Two, moment: str) -> None:
    primary, replica = two
    write(primary, "before")
    with held_commit_lock(primary) if moment == "catch up" else nullcontext():
        command = start_promote(primary, replica)
        primary.wait_for_line(moment)
        primary.kill()
        output, _ = command.communicate(timeout=30)
    assert (command.returncode == 0) == ("is the primary now." in output)
    replica.wait_for(replica.is_primary, "the replica becomes the primary", timeout=60)
    write(replica, "meanwhile")
    primary.start_and_wait()
    check_cluster(two, "before", "meanwhile")


def test_commits_are_blocked_while_consul_hangs(tmp_path: Path, litefs_binary: Path, consul_binary: Path) -> None:
    """LiteFS renews its lease before it hands over, and waits for Consul without a timeout."""
    agent = ConsulAgent(tmp_path / "consul", consul_binary)
    with ExitStack() as stack:
        stack.callback(agent.clean_up)
        agent.start()
        lease = {"LEADER_ELECTION": "consul", "CONSUL": {"URL": agent.url, "KEY": "litefs"}}
        nodes = [stack.enter_context(node) for node in elected_nodes(2, tmp_path, litefs_binary, lease)]
        primary = start(nodes)
        replica = next(node for node in nodes if node is not primary)
        replica.wait_for(lambda: replica.follows(primary), "the replica follows")
        consul = psutil.Process(agent.pid)
        pool = stack.enter_context(ThreadPoolExecutor(1))
        stack.callback(consul.resume)
        suspend(consul.pid)
        change = pool.submit(ask, primary.run_path, "promote", timeout=60, node=replica.name)
        primary.wait_for_line("handing the lease")
        with closing(FileLock(commit_lock_path(primary.run_path, DATABASE))) as commit_lock:
            # LiteFS gives up 5 s after Consul's answer.
            assert not commit_lock.acquire(7)
        consul.resume()
        with suppress(SupervisorError):  # the request can time out while LiteFS renews its lease
            change.result()
        check_cluster(nodes)
