"""The backup in a directory."""

from __future__ import annotations

import random
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from litefs_django._litefs.backup.errors import BackupError
from litefs_django._litefs.backup.store import BackupStore
from tests.backup.scenario import check, play
from tests.backup.simulation import Clock, Node
from tests.backup.transactions import restored
from tests.disks import disk_problem
from tests.requirements import require


def test_all_operations(clock: Clock, tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    assert check(f"file://{tmp_path}/store")[0].level == "ok"
    assert not list((tmp_path / "store").iterdir())
    play(BackupStore(f"file://{tmp_path}/store"), tmp_path)


def test_failing_write(tmp_path: Path) -> None:
    """Nothing appears, and nothing stays behind."""

    def content() -> Iterator[bytes]:
        yield random.randbytes(1 << 20)
        raise BackupError("failed")

    with pytest.raises(BackupError, match="failed"):
        BackupStore(f"file://{tmp_path}").storage.write("ltx/0/file", content(), 1 << 21)
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


def test_directory_that_cannot_be_made(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(BackupError, match=r"^file://"):
        BackupStore(f"file://{tmp_path}/file/store")


def test_missing_directory(tmp_path: Path) -> None:
    """It is not created again: its disk may not be mounted."""
    store = BackupStore(f"file://{tmp_path}/store")
    (tmp_path / "store").rmdir()
    for use in (lambda: BackupStore(store.url, mkdir=False), lambda: store.files(0), lambda: store.write_json("a", {})):
        with pytest.raises(BackupError, match="Is the disk mounted"):
            use()
    assert not (tmp_path / "store").exists()


@pytest.mark.backup
def test_power_cut(tmp_path: Path) -> None:
    """A copy of the image of a mounted file system has only what was synced."""
    require(disk_problem())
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
