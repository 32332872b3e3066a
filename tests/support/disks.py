"""Disks that can hang: ext4 on a loop device, which fsfreeze(8) freezes. Only root may mount them."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path


def disk_problem() -> str | None:
    """Return why this machine cannot have such a disk; None if it can."""
    if os.geteuid():
        return "only root may mount a disk"
    if not os.access("/dev/loop-control", os.W_OK):
        return "there are no loop devices"
    missing = [name for name in ("mkfs.ext4", "fsfreeze") if shutil.which(name) is None]
    return f"the program {missing[0]} is not installed" if missing else None


@contextmanager
def loop_disk(path: Path, megabytes: int = 32, inodes: int = 0) -> Iterator[None]:
    """Mount an empty disk on this directory, which is created. Without `inodes`, it has one for each block."""
    path.mkdir(parents=True)
    image = path.with_name(f"{path.name}.img")
    with image.open("wb") as file:
        file.truncate(megabytes << 20)
    subprocess.run(
        ["mkfs.ext4", "-q", "-m0", "-b4096", f"-N{inodes or megabytes << 8}", "-Elazy_itable_init=0", image], check=True
    )
    subprocess.run(["mount", "-o", "loop", image, path], check=True)
    image.unlink()
    try:
        (path / "lost+found").rmdir()
        yield
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


def disk_with_few_inodes(path: Path, megabytes: int = 16) -> AbstractContextManager[None]:
    """Mount a disk on which `machine.exhaust_disk` uses all inodes."""
    return loop_disk(path, megabytes, inodes=512)


@contextmanager
def frozen(path: Path) -> Iterator[None]:
    """Let each write to this disk block. Not even SIGKILL ends a process that waits for it."""
    assert path.is_mount(), path
    subprocess.run(["fsfreeze", "--freeze", path], check=True)
    try:
        yield
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", path], check=True)
