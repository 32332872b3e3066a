"""The shared memory between the lease process and writers."""

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from litefs_django.cluster.standby.received_file import NAME, ReceivedFile, ReceivedFileWriter, State
from tests.support.verdicts import check_duration


def test_a_missing_or_unusable_file_does_not_turn_the_wait_off(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        ReceivedFile(tmp_path)
    ReceivedFileWriter(tmp_path).begin(7)
    content = (tmp_path / NAME).read_bytes()
    for unusable in (b"", content[:80], bytes(len(content))):
        (tmp_path / NAME).write_bytes(unusable)
        with pytest.raises(OSError, match="unknown format"):
            ReceivedFile(tmp_path)


def test_the_first_grant_needs_no_free_space(tmp_path: Path) -> None:
    """On a full file system, a write to a hole of the mapped file would kill the lease process with SIGBUS."""
    ReceivedFileWriter(tmp_path)
    status = (tmp_path / NAME).stat()
    assert status.st_blocks * 512 >= status.st_size


def test_only_the_grant_that_is_handed_over_is_complete(tmp_path: Path) -> None:
    writer = ReceivedFileWriter(tmp_path)
    reader = ReceivedFile(tmp_path)
    writer.begin(4)
    writer.set_complete(True)
    assert (reader.is_complete(3), reader.is_complete(4)) == (False, True)
    writer.begin(4)  # grants count from 0 again once all nodes have restarted
    assert not reader.is_complete(4)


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


def test_the_writer_wakes_a_commit_that_sleeps(tmp_path: Path) -> None:
    writer = ReceivedFileWriter(tmp_path)
    writer.begin(1)
    writer.set_received("db", 4)
    reader, began = ReceivedFile(tmp_path), time.monotonic()
    reader.sleep("db", 5, 0.01)
    assert time.monotonic() - began >= 0.01
    with ThreadPoolExecutor(1) as pool:
        for txid in range(5, 25):
            sleeping = pool.submit(reader.sleep, "db", txid, 0.999)
            time.sleep(0.005)
            writer.set_received("db", txid)
            sleeping.result()
    check_duration(time.monotonic() - began, below=10)
