"""A process's share of the processor."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


def add_niceness(increment: int) -> None:
    """Change the niceness of this process, if it may. Threads that are running already keep theirs.

    A negative increment needs CAP_SYS_NICE or RLIMIT_NICE (setpriority(2)).
    """
    with suppress(OSError):
        niceness = os.nice(increment)
        # If the kernel groups processes by session, only the group's value counts (sched(7), autogroup).
        if os.getsid(0) == os.getpid():
            Path("/proc/self/autogroup").write_text(str(niceness))
