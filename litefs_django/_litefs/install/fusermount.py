"""A replacement for fusermount3, so that root can run LiteFS without libfuse.

    fusermount3 -o OPTIONS -- DIRECTORY   mount, and send the /dev/fuse descriptor over the socket $_FUSE_COMMFD
    fusermount3 -u [-z] DIRECTORY         unmount; with -z even while files are open

LiteFS uses nothing else (bazil.org/fuse, mount_linux.go and unmount_linux.go), nor do the shared directories. On
failure, print the reason and exit with 1. This module imports only the standard library, because it runs without
site-packages to start faster.
"""

from __future__ import annotations

import ctypes
import getopt
import os
import shlex
import socket
import stat
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

_MS_NOSUID_NODEV = 2 | 4
_MNT_DETACH = 2
_UMOUNT_NOFOLLOW = 8

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mount.argtypes = (ctypes.c_char_p, ctypes.c_char_p, ctypes.c_char_p, ctypes.c_ulong, ctypes.c_char_p)
_libc.umount2.argtypes = (ctypes.c_char_p, ctypes.c_int)


def install_helper(directory: Path) -> None:
    """Create a private directory with a `fusermount3` that runs this module, for LiteFS's PATH."""
    directory.mkdir(mode=0o700, exist_ok=True)
    command = shlex.join([sys.executable, "-I", "-S", __file__])
    helper = directory / "fusermount3"
    helper.write_text(f'#!/bin/sh\nexec {command} "$@"\n', encoding="utf-8")
    helper.chmod(0o755)


def main(arguments: list[str]) -> None:
    """Mount or unmount. Raise OSError or ValueError with the reason."""
    flags, rest = getopt.getopt(arguments, "o:uz")
    options = dict(flags)
    if len(rest) != 1:
        raise ValueError(f"expected one directory, got {rest!r}")
    if "-u" in options:
        _unmount(rest[0], _MNT_DETACH if "-z" in options else 0)
    else:
        _mount(rest[0], options.get("-o", ""))


def _mount(directory: str, options: str) -> None:
    descriptor = os.environ.get("_FUSE_COMMFD", "")
    if not descriptor.isdigit():
        raise ValueError("$_FUSE_COMMFD is not a file descriptor: only LiteFS can run this")
    receiver = socket.socket(fileno=int(descriptor))
    try:
        mode = os.stat(directory).st_mode
    except OSError as error:
        # LiteFS searches for this text.
        raise ValueError(f"failed to access mountpoint {directory}: {error.strerror}") from error
    device = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
    source = "/dev/fuse"
    data = [f"fd={device},rootmode={stat.S_IFMT(mode):o},user_id={os.getuid()},group_id={os.getgid()}"]
    for option in filter(None, options.split(",")):
        name, _, value = option.partition("=")
        if name == "fsname":
            source = value
        else:
            data.append(option)
    if _libc.mount(source.encode(), os.fsencode(directory), b"fuse", _MS_NOSUID_NODEV, ",".join(data).encode()):
        raise _error(f"failed to mount {directory}")
    try:
        socket.send_fds(receiver, [b"\0"], [device])
    except OSError:
        _unmount(directory, _MNT_DETACH)
        raise


def _unmount(directory: str, flags: int) -> None:
    if _libc.umount2(os.fsencode(directory), flags | _UMOUNT_NOFOLLOW):
        raise _error(f"failed to unmount {directory}")


def _error(what: str) -> ValueError:
    return ValueError(f"{what}: {os.strerror(ctypes.get_errno())}")


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except (OSError, ValueError, getopt.GetoptError) as failure:
        sys.exit(f"fusermount3: {failure}")
