"""This package's mounts in the kernel's mount table (proc_pid_mountinfo(5)). Reading it never blocks."""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from litefs_django.system import system_calls

MOUNTINFO = "/proc/self/mountinfo"


class Mount(NamedTuple):
    path: bytes
    device: int  # st_dev
    kind: list[bytes]  # the type and the source
    options: list[bytes]


def is_mounted(path: Path) -> bool:
    """True if LiteFS, running or dead, is mounted on this path, which must not contain symbolic links."""
    return any(mount_point == str(path).encode("utf-8", "surrogateescape") for mount_point, _ in _litefs_mounts())


def litefs_devices() -> set[int]:
    """Return the st_dev of each LiteFS mount."""
    return {device for _, device in _litefs_mounts()}


def mounts_in(directory: Path) -> list[Path]:
    """Return the mounts at or below a path without symbolic links, the last one first."""
    paths = (Path(os.fsdecode(mount.path)) for mount in reversed(list(_mounts())))
    return [path for path in paths if path.is_relative_to(directory)]


def unmount_command(path: Path) -> tuple[str, ...]:
    """Return the command that unmounts `path`, even if files on it are open."""
    return ("fusermount3", "-u", "-z", "--", str(path))


def abort(path: Path) -> None:
    """End all access to the mount with an error, even if LiteFS hangs. Raise OSError.

    Running umount would not work: a child process inherits open files on the mount, and hangs when it closes them.
    """
    device = dict(_litefs_mounts()).get(os.fsencode(path))
    if device is None:
        raise OSError(f"LiteFS is not mounted on {path}")
    try:
        system_calls.unmount_by_force(path)
    except PermissionError:
        Path(f"/sys/fs/fuse/connections/{os.minor(device)}/abort").write_text("1")  # the mount's user owns it


def file_system_of(path: Path) -> tuple[Path, str]:
    """Return the mount point and the type of the file system that contains this path, which need not exist."""
    return file_system_at(Path(os.path.realpath(path)))


def file_system_at(real: Path) -> tuple[Path, str]:
    """Like `file_system_of`, for a path without symbolic links. This sends no request to a mount."""
    mounts = {Path(os.fsdecode(point)): kind[0].decode() for point, _, kind, _ in _mounts()}
    for directory in (real, *real.parents):
        if directory in mounts:
            return directory, mounts[directory]
    return Path("/"), ""


def top_mount(path: Path) -> Mount | None:
    """Return the last mount on this path, which must not contain symbolic links."""
    found = [mount for mount in _mounts() if mount.path == os.fsencode(path)]
    return found[-1] if found else None


def _litefs_mounts() -> Iterator[tuple[bytes, int]]:
    return ((path, device) for path, device, kind, _ in _mounts(b" litefs ") if kind == [b"fuse", b"litefs"])


def _mounts(text: bytes = b"") -> Iterator[Mount]:
    """Yield each mount whose line contains `text`."""
    with open(MOUNTINFO, "rb") as mounts:
        for line in mounts:
            if text not in line:
                continue
            before, _, after = line.partition(b" - ")
            _, _, device, _, escaped, options, *_ = before.split(b" ")
            major, minor = device.split(b":")
            # The kernel writes white space and backslashes as octal escapes, like "\040".
            path = re.sub(rb"\\(\d{3})", lambda match: bytes([int(match[1], 8)]), escaped)
            yield Mount(path, os.makedev(int(major), int(minor)), after.split(b" ")[:2], options.split(b","))
