"""The processes that use the mount, as /proc shows them. libfuse names only the calling thread."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path

_EXIT_CODE_INDEX = 49  # among the fields of /proc/PID/stat after the program's name (proc_pid_stat(5))


def process_of(thread: int) -> int:
    """Return the id of a thread's process; 0 if it is hidden, as in another container."""
    with suppress(OSError), open(f"/proc/{thread}/status", "rb") as status:
        for line in status:
            if line.startswith(b"Tgid:"):
                return int(line.split()[1])
    return 0


def was_killed(thread: int) -> bool:
    """Return True if the thread closes its files because a signal has ended its process."""
    with suppress(OSError):
        _, _, fields = Path(f"/proc/{thread}/stat").read_bytes().rpartition(b")")
        return os.WIFSIGNALED(int(fields.split()[_EXIT_CODE_INDEX]))
    return False


def count_writable(thread: int, path: str) -> int:
    """Return how many descriptors of the thread's process can write this file, without one that it is closing."""
    count = 0
    with suppress(OSError):
        for descriptor in os.listdir(f"/proc/{thread}/fd"):
            link = f"/proc/{thread}/fd/{descriptor}"
            with suppress(FileNotFoundError):  # another thread has closed it
                if os.readlink(link) == path and os.lstat(link).st_mode & stat.S_IWUSR:
                    count += 1
    return count
