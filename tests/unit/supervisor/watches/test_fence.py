"""Fencing with a fake LiteFS that hangs on demand. With a real one: tests/faults."""

import errno
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from litefs_django.cluster.raft.rules.timing import LeaseTimes
from litefs_django.ipc.node_file import NodeFileLeaseWriter, NodeFileWriter, boottime_ns
from litefs_django.supervisor.commit_locks import CommitLocks
from litefs_django.supervisor.watches.fence import Fence
from litefs_django.system.file_lock import FileLock, commit_lock_path
from tests.support.machine import wait_until
from tests.support.verdicts import check_duration

TTL = 1.5
TIMES = LeaseTimes(TTL)


class FencedNode:
    """A fence with its node file, a lease process that sends heartbeats, and a fake LiteFS."""

    def __init__(self, run_path: Path, logged: list[str]) -> None:
        self.writer = NodeFileWriter(run_path)
        self.lease = NodeFileLeaseWriter(run_path)
        self.is_hanging, self.is_over = threading.Event(), threading.Event()
        self.lease.beat()
        self._heartbeat = threading.Thread(target=self._beat)
        self._heartbeat.start()
        self.commit_lock = FileLock(commit_lock_path(run_path, "db"))
        self.logged = logged
        self.is_primary: Callable[[], bool] = lambda: True
        self.mount_report = SimpleNamespace(is_primary=False)
        self.killed_at: list[int] = []
        litefs: Any = SimpleNamespace(
            lease=self.lease,
            mount_report=self.mount_report,
            is_surely_replica=lambda: not self.is_primary(),
            kill=lambda: self.killed_at.append(boottime_ns()),
        )
        self.fence = Fence(TTL, CommitLocks(run_path, ["db"]), self.writer, litefs).start()

    def _beat(self) -> None:
        while not self.is_over.wait(0.02):
            if not self.is_hanging.is_set():
                self.lease.beat()

    def close(self) -> None:
        self.fence.stop(timeout=None)
        self.is_over.set()
        self._heartbeat.join()
        self.writer.close()

    def grant(self, seconds: float = TTL) -> float:
        """Grant a lease. Return its deadline, in seconds of CLOCK_BOOTTIME."""
        until = boottime_ns() / 1e9 + seconds
        self.lease.set_deadline(until)
        return until

    def may_commit(self) -> bool:
        is_free = self.commit_lock.acquire(0)
        self.commit_lock.release()
        return is_free

    def wait_until_killed(self, until: float) -> None:
        wait_until(lambda: self.killed_at, "LiteFS is killed")
        check_duration(self.killed_at[0] / 1e9, below=until)

    def wait_until_expired(self, until: float) -> None:
        wait_until(lambda: boottime_ns() / 1e9 > until + 0.2, "the lease has expired")


@pytest.fixture
def node(tmp_path: Path, logged: list[str]) -> Iterator[FencedNode]:
    node = FencedNode(tmp_path, logged)
    yield node
    node.close()


def test_renewed_lease(node: FencedNode) -> None:
    until = boottime_ns() / 1e9 + 2 * TTL
    while boottime_ns() / 1e9 < until:
        node.grant()
        assert node.may_commit()
        threading.Event().wait(0.05)
    assert node.logged == []
    assert node.killed_at == []


def test_kills_primary_before_its_lease_expires(node: FencedNode) -> None:
    until = node.grant()
    wait_until(lambda: not node.may_commit(), "commits are blocked")
    check_duration(boottime_ns() / 1e9, below=until - TIMES.margin)
    node.wait_until_killed(until)
    assert "LiteFS is still primary shortly before its lease expires, killing it" in node.logged
    node.wait_until_expired(until)
    wait_until(node.may_commit, "the commit locks are released")
    assert len(node.killed_at) == 1


def test_wakes_up_in_time_to_block_commits(node: FencedNode) -> None:
    node.fence.stop(timeout=None)
    node.grant(TIMES.commit_lock_margin + 0.09)
    assert node.fence._step() <= 0.09


def test_kills_litefs_whose_mount_hangs(node: FencedNode) -> None:
    end = threading.Event()
    node.is_primary = lambda: end.wait(60)
    until = node.grant()
    node.wait_until_killed(until)
    end.set()


def test_does_not_kill_a_replica(node: FencedNode) -> None:
    node.is_primary = lambda: False
    until = node.grant()
    wait_until(lambda: not node.may_commit(), "commits are blocked")
    node.wait_until_expired(until)
    wait_until(node.may_commit, "the commit locks are released")
    assert node.killed_at == []


def test_does_not_kill_after_a_renewal_at_the_last_moment(node: FencedNode) -> None:
    def is_primary() -> bool:
        node.grant(60)
        return True

    node.is_primary = is_primary
    until = node.grant()
    node.wait_until_expired(until)
    wait_until(node.may_commit, "the commit locks are released")
    assert node.killed_at == []


def test_hanging_commit_does_not_delay_the_kill(node: FencedNode) -> None:
    assert node.commit_lock.acquire(0)
    until = node.grant()
    node.wait_until_killed(until)
    node.commit_lock.release()


def test_kills_without_free_descriptors_and_threads(
    node: FencedNode, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Simulated: the test itself needs descriptors and threads."""

    def take(*args: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    def start(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(CommitLocks, "take", take)
    monkeypatch.setattr(threading.Thread, "start", start)
    until = node.grant()
    node.wait_until_killed(until)
    assert caplog.messages.count("thread fence failed, retrying: OSError: [Errno 24] Too many open files") == 1
    monkeypatch.undo()
    until = node.grant()
    wait_until(lambda: not node.may_commit(), "commits are blocked again")


def test_returned_lease(node: FencedNode) -> None:
    until = node.grant()
    node.lease.set_deadline(0)
    node.wait_until_expired(until)
    assert node.killed_at == []
    assert node.logged == []


def test_blocks_commits_while_the_lease_process_hangs(node: FencedNode) -> None:
    node.grant(600)
    node.is_hanging.set()
    wait_until(lambda: not node.may_commit(), "commits are blocked")
    assert node.logged == ["lease process not responding, blocking commits"]
    node.is_hanging.clear()
    wait_until(node.may_commit, "the commit locks are released")
    assert node.killed_at == []


def test_blocks_commits_until_the_next_lease_process_sends_a_heartbeat(node: FencedNode) -> None:
    node.grant(600)
    assert node.may_commit()
    node.is_hanging.set()
    node.fence.record_lease_process_exit()
    wait_until(lambda: not node.may_commit(), "commits are blocked")
    assert node.logged == ["lease process ended, blocking commits"]
    node.is_hanging.clear()
    wait_until(node.may_commit, "the commit locks are released")


def test_blocks_commits_until_the_role_is_confirmed(node: FencedNode) -> None:
    node.grant(600)
    node.lease.set_confirmed(False)
    wait_until(lambda: not node.may_commit(), "commits are blocked")
    assert node.logged == ["disconnected from a majority of nodes, blocking commits"]
    node.lease.set_confirmed(True)
    wait_until(node.may_commit, "the commit locks are released")
    assert node.killed_at == []


def test_does_not_block_commits_without_a_lease(node: FencedNode) -> None:
    node.is_hanging.set()
    wait_until(lambda: node.writer.lease_heartbeat_age > 1, "the lease process hangs")
    assert node.may_commit()
    assert node.logged == []


def test_kills_primary_without_a_lease(node: FencedNode) -> None:
    """LiteFS got the lease from a lease process that was suspended before it answered."""
    node.is_primary = lambda: False
    node.wait_until_expired(node.grant())
    assert node.killed_at == []
    node.mount_report.is_primary = True
    wait_until(lambda: node.killed_at, "LiteFS is killed")
    assert "LiteFS is primary without a lease, killing it" in node.logged
