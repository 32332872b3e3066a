"""Slow work is not taken for work that hangs. With real disks: tests/faults/test_broken_node.py."""

import errno
import itertools
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from litefs_django.health.rules import Problem
from litefs_django.ipc import write_counters
from litefs_django.supervisor.watches import activity
from litefs_django.supervisor.watches.activity import INTERVAL, TIMEOUT, HangDetector
from litefs_django.supervisor.watches.failing_disk import FailingDiskWatch
from litefs_django.supervisor.watches.failing_writes import FailingWritesWatch
from tests.support.machine import wait_until

Run = Callable[[Callable[[float], object]], float | None]


@pytest.fixture
def seconds_until(monkeypatch: pytest.MonkeyPatch) -> Run:
    """Return a function that calls a check with a simulated time until it is true; None after ten minutes."""
    clock = SimpleNamespace(now=time.monotonic())
    monkeypatch.setattr(activity, "time", SimpleNamespace(monotonic=lambda: clock.now))

    def run(check: Callable[[float], object]) -> float | None:
        for step in range(int(600 / INTERVAL)):
            clock.now += INTERVAL
            if check(step * INTERVAL):
                return step * INTERVAL
        return None

    return run


@pytest.mark.parametrize(("bytes_per_second", "hangs"), [(0, True), (20_000, True), (200_000, False)])
def test_a_slow_disk(seconds_until: Run, bytes_per_second: int, hangs: bool) -> None:
    written = [0]
    detector = HangDetector(lambda: written[0])

    def check(now: float) -> bool:
        written[0] = int(now * bytes_per_second)
        return detector.detect_hang("one commit")

    assert seconds_until(check) == (pytest.approx(TIMEOUT, abs=0.5) if hangs else None)


def test_other_work_and_no_work(seconds_until: Run) -> None:
    detector = HangDetector()
    assert seconds_until(lambda now: detector.detect_hang(now // 5)) is None
    assert seconds_until(lambda now: detector.detect_hang(None)) is None


@pytest.mark.parametrize(("number", "fails"), [(errno.EIO, True), (errno.EROFS, True), (errno.ENOSPC, False)])
def test_a_disk_that_fails(
    seconds_until: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, fails: bool
) -> None:
    """Simulated: a real disk cannot be made to return each error. Other programs' writes are no excuse."""

    def sync(descriptor: int) -> None:
        raise OSError(number, os.strerror(number))

    watch = FailingDiskWatch(tmp_path)
    monkeypatch.setattr(os, "fdatasync", sync)
    monkeypatch.setattr(watch, "bytes_written", time.monotonic_ns)

    def check(now: float) -> str:
        watch.probe.check()
        watch.check()
        return watch.problem

    assert (seconds_until(check) is not None) is fails
    assert (os.strerror(number) in watch.problem) is fails
    assert not list(tmp_path.iterdir())


def test_other_writes_excuse_a_disk_for_two_minutes(
    seconds_until: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On Btrfs or NFS, they may go to another disk."""
    watch, written = FailingDiskWatch(tmp_path), itertools.count(step=1 << 20)
    monkeypatch.setattr(watch, "bytes_written", lambda: next(written))
    watch.probe.is_waiting = True

    def check(now: float) -> list[Problem]:
        watch.check()
        return watch.problems()

    assert seconds_until(check) == pytest.approx(TIMEOUT, abs=1)
    assert "is overloaded or hangs" in watch.problems()[0].message
    assert seconds_until(lambda now: check(now) and watch.problem) == pytest.approx(120 - TIMEOUT, abs=1)


def test_a_write_fault_outlasts_a_probe_of_the_disk(
    seconds_until: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the check of a large database, which precedes the restart of a single node, would never end."""
    counts = (write_counters.WriteCounts(transactions=count, failures=1, generation=2) for count in itertools.count(1))
    monkeypatch.setattr(write_counters, "read", lambda path: next(counts))
    disk = FailingDiskWatch(tmp_path)
    watch = FailingWritesWatch(Mock(run_path=tmp_path), "db", Mock(generation=2), disk)

    def check(is_waiting: bool) -> bool:
        disk.probe.is_waiting = is_waiting
        watch.check()
        return bool(watch.fault)

    assert seconds_until(lambda now: check(True)) is None
    assert [check(False), check(True)] == [True, True]


def test_a_thread_that_sleeps() -> None:
    assert activity.find_sleep(os.getpid(), threading.get_native_id()) is None
    end = threading.Event()
    (thread := threading.Thread(target=end.wait)).start()
    assert thread.native_id is not None
    try:
        wait_until(lambda: activity.find_sleep(os.getpid(), thread.native_id or 0), "the thread sleeps")
        assert activity.find_sleep(os.getppid(), thread.native_id) is None, "another process"
    finally:
        end.set()
        thread.join()
