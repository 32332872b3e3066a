"""When new reads wait for LiteFS. tests/faults/test_busy_nodes.py has real readers."""

import math
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.db.backends.sqlite3.reading import making_room
from litefs_django.db.backends.sqlite3.reading.making_room import Room, is_pause
from litefs_django.ipc import readers_file
from litefs_django.ipc.node_file import NOT_WAITING, boottime_ns
from litefs_django.ipc.readers_file import LONG_READ, ReadersFile

MOMENTS = [step / 100 for step in range(6000)]  # of a minute


def test_a_single_slow_read_delays_the_others_only_briefly() -> None:
    assert [waited for waited in MOMENTS[:100] if is_pause(waited, math.inf)] == MOMENTS[:5]


def test_a_pause_outlasts_each_read_that_is_not_long() -> None:
    assert all(is_pause(waited, math.inf) for waited in MOMENTS if 1 <= waited <= 1 + LONG_READ)


def test_nobody_waits_for_a_long_read() -> None:
    assert sum(is_pause(waited, -0.1) for waited in MOMENTS) / len(MOMENTS) < 0.06
    assert not is_pause(30.5, since_futile=0.5)
    assert is_pause(30.5, since_futile=1.5)


def test_reads_continue_beside_a_program_that_never_stops_reading() -> None:
    assert sum(is_pause(waited, math.inf) for waited in MOMENTS) / len(MOMENTS) < 0.3


class Node:
    """LiteFS has needed its lock for half a second, so no pause is due."""

    def __init__(self, run_path: Path) -> None:
        readers_file.reset(run_path)
        self.file = ReadersFile(run_path)
        self.node_file = Mock(waiting_since=lambda: boottime_ns() - 500_000_000)
        self.reads = Mock(is_reading=lambda: False)
        self.room = Room(self.node_file, ReadersFile(run_path), self.reads)

    def waits(self, monkeypatch: pytest.MonkeyPatch, *, is_transaction: bool = False) -> bool:
        monkeypatch.setattr(making_room, "time", Mock(monotonic=lambda: 0, sleep=Mock(side_effect=InterruptedError)))
        try:
            self.room.wait(is_transaction=is_transaction)
        except InterruptedError:
            return True
        return False


def test_reads_wait_at_once_if_writes_do(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(tmp_path)
    assert not node.waits(monkeypatch)
    node.file.set_urgent(True)
    node.file.report_futile_pause(60)
    assert node.waits(monkeypatch)
    node.reads.is_reading = lambda: True
    assert not node.waits(monkeypatch), "it would wait for itself"


def test_transactions_wait_first_after_a_long_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A running transaction may wait for a single query, of a thread or of a request to its own site."""
    node = Node(tmp_path)
    node.node_file.waiting_since = lambda: boottime_ns() - 4_200_000_000
    assert not node.waits(monkeypatch, is_transaction=True)
    node.file.report_futile_pause(0)
    assert node.waits(monkeypatch, is_transaction=True)
    assert not node.waits(monkeypatch)
    node.file.report_futile_pause(60)
    assert not node.waits(monkeypatch, is_transaction=True), "nobody waits for a long read"


def test_reads_wait_only_while_litefs_does(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(tmp_path)
    node.node_file.waiting_since = lambda: NOT_WAITING
    node.file.set_urgent(True)
    with node.file.wanting_lock(60):
        assert node.room.is_needed()
        assert node.waits(monkeypatch)
    assert not node.room.is_needed()
    assert not node.waits(monkeypatch)
    with node.file.wanting_lock(0):
        assert not node.room.is_needed(), "the process that wants the lock may have died"
