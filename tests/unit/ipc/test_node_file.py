import os
import stat
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from litefs_django.ipc import node_file
from litefs_django.ipc.node_file import (
    NAME,
    STALE_NS,
    NodeFile,
    NodeFileLeaseWriter,
    NodeFileWriter,
    boottime_ns,
    is_litefs_up,
    name_digest,
)
from tests.support.machine import ROOT


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The time in ns for readers and writers. It only changes when a test changes it."""
    now = [boottime_ns()]
    monkeypatch.setattr(node_file, "boottime_ns", lambda: now[0])
    return now


@pytest.fixture
def writer(tmp_path: Path) -> Iterator[NodeFileWriter]:
    writer = NodeFileWriter(tmp_path)
    yield writer
    writer.close()


def test_no_file(tmp_path: Path) -> None:
    assert NodeFile(tmp_path).generation() is None


def test_generations(writer: NodeFileWriter, tmp_path: Path) -> None:
    reader = NodeFile(tmp_path)
    first = reader.generation()
    assert first is not None
    assert first % 2 == 1, "LiteFS is down until it serves"
    seen = [first]
    for change in (writer.mark_mount_up, writer.mark_mount_down) * 3:
        change()
        generation = reader.generation()
        assert generation is not None
        assert generation == NodeFile(tmp_path).generation()
        seen.append(generation)
    assert [generation % 2 for generation in seen] == [1, 0, 1, 0, 1, 0, 1]
    assert [is_litefs_up(generation) for generation in seen] == [False, True, False, True, False, True, False]
    assert len({generation for generation in seen if generation % 2 == 0}) == 3
    assert seen == sorted(seen)


def test_repeated_marks(writer: NodeFileWriter, tmp_path: Path) -> None:
    writer.mark_mount_up()
    generation = NodeFile(tmp_path).generation()
    writer.mark_mount_up()
    assert NodeFile(tmp_path).generation() == generation
    writer.mark_mount_down()
    writer.mark_mount_down()
    assert NodeFile(tmp_path).generation() == (generation or 0) + 1


def test_stale_heartbeat(clock: list[int], tmp_path: Path) -> None:
    writer, reader = NodeFileWriter(tmp_path), NodeFile(tmp_path)
    writer.mark_mount_up()
    generation = reader.generation()
    assert generation is not None
    clock[0] += STALE_NS - 1
    assert reader.generation() == generation
    clock[0] += 1
    assert reader.generation() is None
    # The supervisor was only suspended.
    writer.beat()
    assert reader.generation() == generation
    writer.close()


def test_next_supervisor(clock: list[int], tmp_path: Path) -> None:
    """Readers look for a new file at most once a second."""
    NodeFileWriter(tmp_path).mark_mount_up()
    reader = NodeFile(tmp_path)
    before = reader.generation()
    clock[0] += STALE_NS
    assert reader.generation() is None
    NodeFileWriter(tmp_path).mark_mount_up()
    assert reader.generation() is None
    clock[0] += STALE_NS - 1
    assert reader.generation() is None
    third = NodeFileWriter(tmp_path)
    third.mark_mount_up()
    clock[0] += 1
    after = reader.generation()
    assert after is not None
    assert before is not None
    assert after > before
    assert after % 2 == 0


def test_close(writer: NodeFileWriter, tmp_path: Path) -> None:
    writer.mark_mount_up()
    reader = NodeFile(tmp_path)
    assert reader.generation() is not None
    writer.close()
    assert not (tmp_path / NAME).exists()
    generation = reader.generation()
    assert generation is not None, "the reader still maps the file"
    assert generation % 2 == 1


def test_stopping(writer: NodeFileWriter, tmp_path: Path) -> None:
    reader = NodeFile(tmp_path)
    assert not reader.is_stopping()
    writer.mark_stopping()
    assert reader.is_stopping()
    assert not NodeFile(tmp_path / "nothing").is_stopping()


@pytest.mark.parametrize("content", [b"", b"\0" * 23, b"\0" * 24, b"\1" * 4096])
def test_invalid_file(tmp_path: Path, content: bytes) -> None:
    (tmp_path / NAME).write_bytes(content)
    assert NodeFile(tmp_path).generation() is None
    assert not NodeFile(tmp_path).has_other_format


def test_history(writer: NodeFileWriter, clock: list[int], tmp_path: Path) -> None:
    reader = NodeFile(tmp_path)
    assert reader.history() == 0
    NodeFileLeaseWriter(tmp_path).set_history(7)
    assert reader.history() == 7
    clock[0] += STALE_NS * 2
    assert reader.history() == 7, "a busy supervisor does not change the databases"


def test_format_has_not_changed(clock: list[int], tmp_path: Path) -> None:
    """Processes of other releases map the same file."""
    clock[0] = 1000
    writer, lease = NodeFileWriter(tmp_path, "127.0.0.2:20202"), NodeFileLeaseWriter(tmp_path)
    writer.mark_mount_up()
    writer.mark_stopping()
    lease.set_deadline(5.0)
    lease.set_holder("web2")
    lease.set_voting(True)
    lease.set_confirmed(False)
    lease.set_waiting_since(6)
    lease.set_history(7)
    for is_primary in (True, True, False):
        writer.set_role(is_primary=is_primary)
    writer.set_stalled(True)
    writer.set_has_primary(False)
    clock[0] = 2000
    lease.beat()
    words = (0x4C46_444A_000B_0000, 1000, 1002, 5 * 10**9, 2000, 0x146D_3146_EDC9_C8F1, 0x7F00_0002_4EEA, 1, 3, 6, 7)
    assert struct.unpack("=14Q", (tmp_path / "node").read_bytes()) == (*words, 2, 1, 1000)


@pytest.mark.parametrize(("version", "words"), [(7, 10), (10, 14), (12, 14)], ids=["shorter", "older", "newer"])
def test_supervisor_that_is_too_old(
    writer: NodeFileWriter, tmp_path: Path, clock: list[int], version: int, words: int
) -> None:
    assert not NodeFile(tmp_path).has_other_format
    (tmp_path / "old").mkdir()
    old_version = struct.pack("=Q", 0x4C46_444A_0000_0000 | version << 16)
    (tmp_path / "old" / "node").write_bytes(old_version + writer.path.read_bytes()[8 : 8 * words])
    reader = NodeFile(tmp_path / "old")
    assert NodeFile(tmp_path / "old").has_other_format
    with pytest.raises(OSError, match="Stop all nodes"):
        NodeFileLeaseWriter(tmp_path / "old")
    assert reader.generation() is None
    assert (reader.history(), reader.role_changes(), reader.is_stalled()) == (0, 0, False)
    clock[0] += STALE_NS
    assert not NodeFile(tmp_path / "old").has_other_format, "it has ended, and left its file behind"


def test_new_reader_sees_a_waiting_transaction(writer: NodeFileWriter, tmp_path: Path) -> None:
    NodeFileLeaseWriter(tmp_path).set_waiting_since(6)
    assert NodeFile(tmp_path).waiting_since() == 6


def test_file_is_readable_for_all_users(tmp_path: Path) -> None:
    umask = os.umask(0o077)
    try:
        writer = NodeFileWriter(tmp_path)
    finally:
        os.umask(umask)
    assert stat.S_IMODE((tmp_path / NAME).stat().st_mode) == 0o644
    assert os.listdir(tmp_path) == [NAME]
    writer.close()


def test_concurrent_reads(writer: NodeFileWriter, tmp_path: Path) -> None:
    """Words are read atomically: a reader sees the old or the new generation."""
    reader = NodeFile(tmp_path)
    first = reader.generation()
    assert first is not None
    done = threading.Event()
    seen: list[int | None] = []

    def read() -> None:
        while not done.is_set():
            seen.append(reader.generation())

    thread = threading.Thread(target=read)
    thread.start()
    deadline = time.monotonic() + 10
    while len(set(seen)) < 20 and time.monotonic() < deadline:
        writer.mark_mount_up()
        writer.mark_mount_down()
        time.sleep(0)
    done.set()
    thread.join()
    last = NodeFile(tmp_path).generation()
    assert last is not None
    assert all(generation is not None and first <= generation <= last for generation in seen)


class TestLease:
    def test_valid_until_its_deadline(self, writer: NodeFileWriter, clock: list[int], tmp_path: Path) -> None:
        reader, lease = NodeFile(tmp_path), NodeFileLeaseWriter(tmp_path)
        assert not reader.has_valid_lease(), "no deadline has been written"
        lease.set_deadline(clock[0] / 1e9 + 3)
        assert abs(writer.deadline - clock[0] - 3_000_000_000) < 1000
        assert reader.has_valid_lease()
        clock[0] = writer.deadline - 1
        assert reader.has_valid_lease()
        clock[0] += 1
        assert not reader.has_valid_lease()
        lease.set_deadline(clock[0] / 1e9 + 3)
        assert reader.has_valid_lease()
        lease.set_deadline(0)
        assert writer.deadline == 0
        assert not reader.has_valid_lease()

    def test_stale_supervisor_heartbeat(self, writer: NodeFileWriter, clock: list[int], tmp_path: Path) -> None:
        """The lease stays valid: if the supervisor had died, LiteFS and the lease process would have too."""
        reader = NodeFile(tmp_path)
        NodeFileLeaseWriter(tmp_path).set_deadline(clock[0] / 1e9 + 10)
        assert reader.has_valid_lease()
        clock[0] += STALE_NS * 2
        assert reader.generation() is None
        assert reader.has_valid_lease()

    def test_lease_of_the_next_supervisor(self, clock: list[int], tmp_path: Path) -> None:
        """The reader still maps the old file, whose lease has expired."""
        first = NodeFileWriter(tmp_path)
        NodeFileLeaseWriter(tmp_path).set_deadline(clock[0] / 1e9 + 1)
        reader = NodeFile(tmp_path)
        assert reader.has_valid_lease()
        second = NodeFileWriter(tmp_path)
        clock[0] += STALE_NS * 2
        second.beat()
        NodeFileLeaseWriter(tmp_path).set_deadline(clock[0] / 1e9 + 3)
        assert reader.has_valid_lease()
        assert (first.deadline < second.deadline) is True
        second.close()

    def test_wait_until_confirmed(self, writer: NodeFileWriter, tmp_path: Path) -> None:
        reader, lease = NodeFile(tmp_path), NodeFileLeaseWriter(tmp_path)
        lease.set_deadline(boottime_ns() / 1e9 + 60)
        assert reader.has_valid_lease()
        lease.set_confirmed(False)
        waiting = threading.Thread(target=reader.wait_until_confirmed)
        waiting.start()
        waiting.join(0.1)
        assert waiting.is_alive()
        lease.set_confirmed(True)
        waiting.join()
        lease.set_confirmed(False)
        lease.set_deadline(0)
        reader.wait_until_confirmed()

    def test_holder(self, writer: NodeFileWriter, clock: list[int], tmp_path: Path) -> None:
        reader, lease = NodeFile(tmp_path), NodeFileLeaseWriter(tmp_path)
        lease.set_holder("web2")
        assert reader.holder() is None, "there is no heartbeat yet"
        lease.beat()
        assert reader.holder() == name_digest("web2") != name_digest("web1")
        lease.set_holder(None)
        assert reader.holder() == 0
        clock[0] += STALE_NS
        writer.beat()
        assert reader.holder() is None

    def test_without_a_node_file(self, clock: list[int], tmp_path: Path) -> None:
        assert not NodeFile(tmp_path).has_valid_lease()
        with pytest.raises(OSError, match=NAME):
            NodeFileLeaseWriter(tmp_path)

    def test_file_of_an_older_release(self, tmp_path: Path) -> None:
        now = boottime_ns()
        words = struct.Struct("=4Q").pack(0x4C46_444A_0001_0018, now, 2, now + 10**12)
        (tmp_path / NAME).write_bytes(words)
        reader = NodeFile(tmp_path)
        assert reader.generation() is None
        assert not reader.has_valid_lease()


def test_threads_that_begin_at_the_same_time(writer: NodeFileWriter, tmp_path: Path) -> None:
    """A new process has not opened the file yet when its threads get their first requests."""
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(8) as threads:
            for _ in range(200):
                reader = NodeFile(tmp_path)
                found = list(threads.map(lambda _, reader=reader: reader.generation(), range(8)))
                assert found == [writer.generation] * 8
    finally:
        sys.setswitchinterval(interval)


def test_address_of_litefs(tmp_path: Path) -> None:
    NodeFileWriter(tmp_path)
    assert NodeFile(tmp_path).litefs_address() is None
    NodeFileWriter(tmp_path, "127.1.2.3:4321")
    assert NodeFile(tmp_path).litefs_address() == "127.1.2.3:4321"


def test_import_on_macos() -> None:
    """litefs_export and other commands import the clock. The imitation only lacks CLOCK_BOOTTIME."""
    code = "import time; del time.CLOCK_BOOTTIME; from litefs_django.ipc.node_file import boottime_ns"
    ended = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr


def test_time_without_a_primary(writer: NodeFileWriter, tmp_path: Path, clock: list[int]) -> None:
    reader = NodeFile(tmp_path)
    found = []
    for has_primary in (True, False, False, True, False):
        writer.set_has_primary(has_primary)
        clock[0] += 10**9
        writer.beat()
        found.append(reader.seconds_without_primary())
    assert found == [0, 1, 2, 0, 1]
