"""The shared memory between the lease process and writers, and the TXID that a writer looks for in it."""

from __future__ import annotations

import resource
from pathlib import Path

import pytest

from litefs_django._litefs.ltx import find_last_txid
from litefs_django._litefs.synchronous.received_file import (
    NAME,
    ReceivedFile,
    ReceivedFileWriter,
    State,
    open_received_file,
)


def test_without_the_file_commits_do_not_wait(tmp_path: Path) -> None:
    """An older release of litefs_run does not write it."""
    assert ReceivedFile(tmp_path).grant() == 0
    assert ReceivedFile(tmp_path).has_received("db", 1)
    (tmp_path / NAME).write_bytes(bytes(80))
    assert ReceivedFile(tmp_path).grant() == 0


def test_an_error_does_not_turn_the_wait_off(tmp_path: Path) -> None:
    ReceivedFileWriter(tmp_path).begin(7)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        with pytest.raises(OSError, match="Too many open files"):
            open_received_file(tmp_path, 2)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert open_received_file(tmp_path, 2).grant() == 7


def test_a_restarted_lease_process_continues_with_the_file(tmp_path: Path) -> None:
    writer = ReceivedFileWriter(tmp_path)
    writer.begin(4)
    reader = ReceivedFile(tmp_path)
    for number, name in enumerate(("a", "b", "c"), 1):
        writer.set_received(name, number)
    writer = ReceivedFileWriter(tmp_path)
    assert reader.grant() == 4
    writer.set_received("d", 9)
    writer.set_received("b", 7)
    assert [reader.has_received(*each) for each in (("a", 1), ("b", 7), ("c", 3), ("d", 9))] == [True] * 4
    assert not reader.has_received("a", 2)
    assert not reader.has_received("e", 1)
    writer.set_state(State.ALONE)
    assert reader.has_received("e", 1)


def write_files(directory: Path, *ranges: tuple[int, int]) -> None:
    for first, last in ranges:
        path = directory / "dbs" / "db" / "ltx" / f"{first:016x}-{last:016x}.ltx"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()


@pytest.mark.parametrize(
    ("earlier", "expected"),
    [
        pytest.param(20, 22, id="later transactions"),
        pytest.param(22, 22, id="the last one"),
        pytest.param(5, None, id="deleted since then"),
        pytest.param(10, None, id="in a snapshot"),
        pytest.param(30, None, id="from another history"),
    ],
)
def test_find_last_txid(tmp_path: Path, earlier: int, expected: int | None) -> None:
    write_files(tmp_path, (1, 10), *((txid, txid) for txid in range(12, 23)))
    assert find_last_txid(tmp_path, "db", earlier) == expected


def test_last_txid_is_far_away(tmp_path: Path) -> None:
    write_files(tmp_path, *((txid, txid) for txid in range(1, 1000)))
    assert find_last_txid(tmp_path, "db", 1) is None
    assert find_last_txid(tmp_path, "db", 990) == 999
