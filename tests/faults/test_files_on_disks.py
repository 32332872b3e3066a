"""Files of Raft and of the backup on real disks that are full or lose power. No node runs."""

import errno
import os
import shutil
import subprocess
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.backup.store import BackupStore
from litefs_django.cluster.raft.raft_file import NAME, PersistentState, RaftFile
from litefs_django.supervisor.watches import activity
from litefs_django.system import atomic_file
from litefs_django.system.errors import LeaseError
from tests.support.disks import disk_problem, disk_with_few_inodes, loop_disk
from tests.support.machine import exhaust_disk, fill_disk, small_disk
from tests.support.requirements import require
from tests.unit.backup.simulation import Node
from tests.unit.backup.transactions import restored
from tests.unit.cluster.raft.test_raft_file import CHANGES


@pytest.fixture(autouse=True)
def _disks() -> None:
    require(disk_problem())


@pytest.mark.parametrize("make_disk", [small_disk, disk_with_few_inodes])
def test_votes_on_a_full_disk(tmp_path: Path, make_disk: Callable[[Path], AbstractContextManager[None]]) -> None:
    disk = tmp_path / "disk"
    with make_disk(disk):
        RaftFile(disk).update(term=1)
        for term in range(2, 50):
            exhaust_disk(disk)
            vote = "web" * (term % 7 * 200)  # it grows beyond a block, and shrinks
            RaftFile(disk).update(term=term, vote=vote)
            assert RaftFile(disk).record == PersistentState(term=term, vote=vote)


def test_full_disk_that_cannot_swap_files_keeps_the_old_record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error is a fake: tmpfs and ext4 can swap files."""
    monkeypatch.setattr(atomic_file, "exchange_files", Mock(side_effect=OSError(errno.EINVAL, "Invalid argument")))
    disk = tmp_path / "disk"
    with small_disk(disk):
        file = RaftFile(disk)
        file.update(term=1)
        fill_disk(disk)
        with pytest.raises(LeaseError, match=r"No space left on device.*Invalid argument.*cannot vote"):
            file.update(**CHANGES)
        assert file.record == RaftFile(disk).record == PersistentState(term=1)


def test_spare_is_on_the_disk_before_the_swap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A power cut leaves a readable file if it has the old record until the new one is synced."""
    disk, fsync, synced = tmp_path / "disk", os.fsync, []

    def record_fsync(descriptor: int) -> None:
        fsync(descriptor)
        synced.append((Path(f"/proc/self/fd/{descriptor}").readlink().name, RaftFile(disk).record.term))

    with small_disk(disk):
        file = RaftFile(disk)
        file.update(term=1)
        fill_disk(disk)
        monkeypatch.setattr(os, "fsync", record_fsync)
        file.update(term=2)
    assert synced == [("disk", 1), (f".{NAME}.spare", 1), ("disk", 2)]


def test_power_cut(tmp_path: Path) -> None:
    """A copy of the image of a mounted file system has only what was synced."""
    image, copy, disk = tmp_path / "image", tmp_path / "copy", tmp_path / "disk"
    disk.mkdir()
    with image.open("wb") as file:
        file.truncate(16 << 20)
    subprocess.run(["mkfs.ext4", "-q", image], check=True)
    subprocess.run(["mount", "-o", "loop,commit=1000,noauto_da_alloc", image, disk], check=True)
    try:
        node = Node(tmp_path / "node", BackupStore(f"file://{disk}/site/db"))
        states = node.write(3)
        node.stop()
        shutil.copy(image, copy)
    finally:
        subprocess.run(["umount", disk], check=True)
    subprocess.run(["mount", "-o", "loop", copy, disk], check=True)
    try:
        assert {at: restored(node.store, tmp_path / "restored", at) for at in states} == states
        assert node.store.read_json("litefs_django.json")["written_at"] is None
    finally:
        subprocess.run(["umount", disk], check=True)


def test_the_bytes_of_one_disk(tmp_path: Path) -> None:
    with loop_disk(used := tmp_path / "used"), loop_disk(idle := tmp_path / "idle"):
        devices = [used.stat().st_dev, idle.stat().st_dev, Path("/proc").stat().st_dev]
        before = [activity.bytes_written(device) for device in devices]
        with (used / "file").open("wb", buffering=0) as file:
            file.write(bytes(4 << 20))
            os.fsync(file.fileno())
        grown = [activity.bytes_written(device) - count for device, count in zip(devices, before, strict=True)]
    assert [count >= 4 << 20 for count in grown] == [True, False, True], "without a device, the whole machine counts"
