"""A process's share of the processor."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path


def add_niceness(increment: int) -> bool:
    """Change the niceness of this process, but not of threads that are running. Return False if it may not.

    A negative increment needs CAP_SYS_NICE or RLIMIT_NICE (setpriority(2)).
    """
    try:
        niceness = os.nice(increment)
    except PermissionError:
        return False
    # If the kernel groups processes by session, only the group's value counts (sched(7), autogroup).
    if os.getsid(0) == os.getpid():
        with suppress(OSError):  # a kernel without such groups lacks the file
            _set_group_niceness(niceness)
    return True


def _set_group_niceness(niceness: int) -> None:
    # Without CAP_SYS_ADMIN, the kernel accepts one such change per 0.1 s on the whole machine. So try three times.
    for _ in range(3):
        with suppress(BlockingIOError):
            Path("/proc/self/autogroup").write_text(str(niceness))
            return
        time.sleep(0.1)
