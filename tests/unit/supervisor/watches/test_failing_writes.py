"""Transactions that block the writes, with real locks and a fake LiteFS. On real nodes: faults/test_broken_node.py."""

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.ipc import write_counters
from litefs_django.supervisor.processes.mount_watch import MountReport
from litefs_django.supervisor.watches import activity, failing_writes
from litefs_django.system.file_lock import FileLock, commit_lock_path, writer_lock_path


class Primary:
    """A watch with a fake clock."""

    def __init__(self, run_path: Path) -> None:
        self.now = 1000.0
        self.open_transactions: dict[str, int] = {}
        self.writer_lock = FileLock(writer_lock_path(run_path, "db"))
        self.commit_lock = FileLock(commit_lock_path(run_path, "db"))
        path = write_counters.writes_path(run_path, "db")
        write_counters.reset(path)
        self.counters = write_counters.WriteCounters(path)
        config = Mock(run_path=run_path)
        config.peers.client().open_transactions = lambda: self.open_transactions
        self.litefs = Mock(generation=2, pid=None, mount_report=MountReport(is_up=True, is_primary=True))
        disk = Mock(probe=Mock(is_waiting=False), bytes_written=lambda: 0)
        self.watch = failing_writes.FailingWritesWatch(config, "db", self.litefs, disk)

    def run(self, seconds: float, *, keeps_writing: bool = False) -> str:
        """Return the messages of the problems after this time."""
        for _ in range(round(seconds / activity.INTERVAL)):
            self.now += activity.INTERVAL
            if keeps_writing:
                self.counters.record_transaction()
            self.watch.check()
        return " ".join(problem.message for problem in self.watch.problems())


@pytest.fixture
def primary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Primary]:
    primary = Primary(tmp_path)
    for module in (activity, failing_writes):
        monkeypatch.setattr(module, "time", Mock(monotonic=lambda: primary.now))
    with closing(primary.writer_lock), closing(primary.commit_lock):
        yield primary


IS_OPEN = "has had a transaction open"


def test_a_long_transaction_is_reported_but_no_fault(primary: Primary) -> None:
    assert primary.writer_lock.acquire(0)
    assert not primary.run(5)
    assert f"process {os.getpid()} {IS_OPEN}" in primary.run(2)
    assert not primary.watch.fault
    assert not primary.run(10, keeps_writing=True)


def test_a_program_without_the_writer_lock(primary: Primary) -> None:
    for txid in range(1, 5):
        primary.open_transactions = {"db": txid}
        assert not primary.run(4)
    assert f"a program such as dbshell {IS_OPEN}" in primary.run(4)
    primary.litefs.mount_report = MountReport(is_up=True)
    assert not primary.run(1)


def test_a_stopped_committer_while_other_transactions_begin(primary: Primary, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(activity, "is_stopped", lambda pid: True)
    assert primary.commit_lock.acquire(0)
    primary.run(1)
    primary.run(6, keeps_writing=True)
    assert primary.watch.fault == f"process {os.getpid()} is stopped in the middle of a write to db"
    primary.litefs.generation += 2
    assert not primary.watch.fault


def test_a_statement_whose_thread_sleeps(primary: Primary, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(activity, "find_sleep", lambda pid, thread: ("1", "1"))
    assert primary.writer_lock.acquire(0)
    for _ in range(2):
        primary.counters.begin_statement()
        primary.run(5)
        assert not primary.watch.fault
    primary.run(2)
    assert primary.watch.fault == "a write to db has made no progress for 6 s"
