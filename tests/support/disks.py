"""Disks that can hang or lose power: ext4 on a loop device. Only root may mount them."""

import ctypes
import fcntl
import os
import random
import shutil
import struct
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

from tests.support.machine import wait_until

_EXT4_IOC_SHUTDOWN = 0x8004587D
_KEEP_JOURNAL = 1  # EXT4_GOING_FLAGS_LOGFLUSH: names and sizes reach the disk, but no data
_KEEP_NOTHING = 2  # EXT4_GOING_FLAGS_NOLOGFLUSH
_WRITE_AND_WAIT = 7  # all flags of sync_file_range(2)
_PAGE = 4096
_LIBC = ctypes.CDLL(None)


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


def disk_with_few_inodes(path: Path, megabytes: int = 24) -> AbstractContextManager[None]:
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


def write_back(descriptor: int, offset: int = 0, length: int = 0) -> None:
    """Write a file's dirty pages, by default all, as Linux does after some time. This syncs no metadata."""
    _LIBC.sync_file_range(descriptor, ctypes.c_int64(offset), ctypes.c_int64(length), _WRITE_AND_WAIT)


def lose_unsynced(path: Path, chance: random.Random) -> None:
    """Cut the power of a `loop_disk`, after it may have written some pages. It fails until `mount_again`."""
    _loop_device(path)
    if chance.random() < 0.5:
        _write_some_pages(path, chance)
    descriptor = os.open(path, os.O_RDONLY)
    try:
        fcntl.ioctl(descriptor, _EXT4_IOC_SHUTDOWN, struct.pack("I", chance.choice([_KEEP_JOURNAL, _KEEP_NOTHING])))
    finally:
        os.close(descriptor)


def mount_again(path: Path) -> None:
    """Drop the cache of a `loop_disk`, and replay its journal, as soon as no process uses it."""
    device = _loop_device(path)

    def unmount() -> bool:
        return subprocess.run(["umount", path], capture_output=True, check=False).returncode == 0

    with device.open("rb"):  # Linux detaches a loop device that nothing uses
        wait_until(unmount, f"no process uses {path}")
        subprocess.run(["mount", device, path], check=True)


def _loop_device(path: Path) -> Path:
    """Fail for any other directory than a `loop_disk`: the machine's own disk must never be shut down."""
    source = subprocess.check_output(["findmnt", "--noheadings", "--output=SOURCE", "--mountpoint", path], text=True)
    assert source.startswith("/dev/loop"), source
    return Path(source.strip())


def _write_some_pages(path: Path, chance: random.Random) -> None:
    for directory, _, names in os.walk(path):
        for name in names:
            # A process that was just stopped can still finish a rename.
            with suppress(FileNotFoundError), Path(directory, name).open("rb") as file:
                offsets = range(0, os.fstat(file.fileno()).st_size, _PAGE)
                for offset in chance.sample(offsets, min(len(offsets) // 3, 50)):
                    write_back(file.fileno(), offset, _PAGE)
