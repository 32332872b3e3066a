"""The processes that use the mount, as /proc shows them. Linux names only the calling thread."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

_EXIT_CODE_INDEX = 49  # among the fields of /proc/PID/stat after the program's name (proc_pid_stat(5))
_CAP_SYS_PTRACE = 1 << 19


def process_of(thread: int) -> int:
    """Return the id of a thread's process; 0 if it is hidden, as in another container."""
    return int(_read_fields(f"/proc/{thread}/status").get(b"Tgid", 0))


def was_killed(thread: int) -> bool:
    """Return True if the thread closes its files because a signal has ended its process."""
    # A process gives up its memory before its files. If it has any, it may be in exec(), which closes files with a lock
    # that reading `stat` needs, too (Linux 6.1, fs/exec.c: begin_new_exec).
    if b"VmSize" in _read_fields(f"/proc/{thread}/status"):
        return False
    with suppress(OSError):
        _, _, fields = Path(f"/proc/{thread}/stat").read_bytes().rpartition(b")")
        return os.WIFSIGNALED(int(fields.split()[_EXIT_CODE_INDEX]))
    return False


def can_write(thread: int, name: str, inode: int) -> bool:
    """Return True if the thread's process has a descriptor that can write this file, besides one that it is closing."""
    with suppress(OSError):
        for descriptor in os.listdir(f"/proc/{thread}/fd"):
            with suppress(FileNotFoundError):  # another thread has closed it
                # A stat() of each file could hang. Linux before 5.14 shows no "ino".
                if os.readlink(f"/proc/{thread}/fd/{descriptor}").endswith((f"/{name}", f"/{name} (deleted)")):
                    fields = _read_fields(f"/proc/{thread}/fdinfo/{descriptor}")
                    is_writable = int(fields.get(b"flags", b"0"), 8) & os.O_ACCMODE != os.O_RDONLY
                    if is_writable and int(fields.get(b"ino", inode)) == inode:
                        return True
    return False


def sees_other_users() -> bool:
    """Return True if `was_killed` and `can_write` also work for other users' processes (ptrace(2))."""
    return bool(int(_read_fields("/proc/self/status").get(b"CapEff", b"0"), 16) & _CAP_SYS_PTRACE)


def _read_fields(path: str) -> dict[bytes, bytes]:
    """Return the values of a file with lines like "Name: value"; nothing if it cannot be read."""
    try:
        with open(path, "rb", buffering=0) as file:
            lines = file.read().splitlines()
    except OSError:
        return {}
    return {name: value for name, _, value in (line.partition(b":") for line in lines)}
