"""The mounts of LITEFS["SHARED_DIRECTORIES"], as all processes of a node see them (../directories/DESIGN.md)."""

import os
import socket
import stat
import subprocess
import time
from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from pathlib import Path

from litefs_django.system import system_calls
from litefs_django.system.mount_table import top_mount, unmount_command
from litefs_django.system.threads import run_in_thread

MAX_FILE_SIZE = 1 << 30  # bytes

SOURCE = "litefs_directory"  # in the mount table
# Files in RUN_PATH, whose mtime is a time.monotonic_ns().
_LAST_CHANGE = "directories_changed"
COPYING = "directories_copying"  # the first copy has made progress
NEW_FILES = "directories_new_files"  # the first copy has found a file that the cluster lacks

CONTROL_DIRECTORY = "directories"  # in RUN_PATH; has the control socket of the process that serves the mounts
CHANGE_TIMEOUT = 30.0  # seconds for that process to answer

_SEAL_OPTIONS = {b"ro", b"nosuid", b"nodev", b"noexec"}
_BACKLOG = "directories_backlog"  # in RUN_PATH; a symbolic link to a TXID, which all users can read in one call

# The last probe that timed out, by process. Checks share it, because each would leave a blocked thread.
_hanging: dict[tuple[int, Path], Future[os.statvfs_result]] = {}


def is_mounted(path: Path) -> bool:
    """True if a shared directory, working or not, is mounted on this path, which must not contain symbolic links."""
    mount = top_mount(path)
    return mount is not None and mount.kind == [b"fuse", SOURCE.encode()]


def find_fault(paths: Iterable[Path], timeout: float) -> str:
    """Return a sentence about the first directory that does not answer within `timeout` seconds; "" if all do."""
    for path in paths:
        if not is_mounted(path):
            return f"The shared directory {path} is not mounted."
        probe = _hanging.get((os.getpid(), path))
        if probe is None or probe.done():
            probe = run_in_thread(partial(os.statvfs, path))
        try:
            probe.result(timeout)
        except TimeoutError:
            _hanging[os.getpid(), path] = probe
            return f"The shared directory {path} does not respond."
        except OSError as error:
            return f"The shared directory {path} does not work ({error.strerror})."
    return ""


def unmount(path: Path) -> None:
    """Remove each shared directory from this path, even if files in it are open. Raise OSError."""
    while is_mounted(path):
        if os.geteuid() == 0:
            system_calls.unmount_lazily(path)
            continue
        result = subprocess.run(unmount_command(path), capture_output=True, text=True, check=False)
        if result.returncode and is_mounted(path):
            raise OSError(result.stderr.strip())


def drop_connection(receiver: socket.socket) -> None:
    """Stop keeping a mount alive between two of its processes. Without a process, its calls then fail at once."""
    with suppress(BlockingIOError):
        receiver.recv(1, socket.MSG_DONTWAIT)  # Linux closes the descriptor in the message


def seal(path: Path) -> None:
    """Make the local directory read-only, so that it takes no file while the mount is missing. Raise OSError."""
    if os.geteuid() == 0:  # permissions do not stop root
        system_calls.bind_read_only(path)
    else:
        _set_all_writable(path, is_writable=False)


def release(path: Path) -> None:
    """Unmount the shared directory, and undo `seal`. Raise OSError."""
    unmount(path)
    if os.geteuid() != 0:
        _set_all_writable(path, is_writable=True)
        return
    mount = top_mount(path)
    if mount is not None and _SEAL_OPTIONS.issubset(mount.options):
        system_calls.unmount_lazily(path)


def _set_all_writable(path: Path, *, is_writable: bool) -> None:
    for directory, _, _ in os.walk(path):
        set_writable(directory, is_writable=is_writable)


def set_writable(directory: str | int, *, is_writable: bool) -> None:
    """Change the owner's write permission. `directory` is a path or a descriptor. Raise OSError."""
    mode = stat.S_IMODE(os.stat(directory).st_mode)
    with suppress(PermissionError):  # it belongs to another user
        os.chmod(directory, mode | stat.S_IWUSR if is_writable else mode & ~stat.S_IWUSR)


def record_change(run_path: Path, name: str = _LAST_CHANGE) -> None:
    """Record the time of a change to a shared directory, or of the event with this name. Raise OSError."""
    path = run_path / name
    now = time.monotonic_ns()
    try:
        os.utime(path, ns=(now, now))
    except FileNotFoundError:
        path.touch()
        os.utime(path, ns=(now, now))


def record_backlog(run_path: Path, txid: int) -> None:
    """Record that the mounts show a transaction that this node's database lacks; 0 if they do not. Raise OSError."""
    path = run_path / _BACKLOG
    if not txid:
        path.unlink(missing_ok=True)
        return
    new = path.with_suffix(".new")
    new.unlink(missing_ok=True)
    new.symlink_to(str(txid))
    new.rename(path)


def backlog_txid(run_path: Path) -> int:
    """Return the last value of `record_backlog`."""
    try:
        return int(os.readlink(f"{run_path}/{_BACKLOG}"))
    except OSError:
        return 0


def has_changed_since(run_path: Path, moment: float, name: str = _LAST_CHANGE) -> bool:
    """Return True if `record_change` was called after this time.monotonic()."""
    try:
        changed = os.stat(f"{run_path}/{name}").st_mtime
    except OSError:
        return False
    return moment <= changed <= time.monotonic()  # a later time is from before a reboot
