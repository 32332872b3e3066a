"""The number of processors that this process can keep busy."""

from __future__ import annotations

import math
import os
import sys
from contextlib import suppress
from pathlib import Path

# A container sees its own control group here (the kernel's cgroup-v2.rst, "CPU Interface Files").
_LIMIT = Path("/sys/fs/cgroup/cpu.max")


def count_processors() -> int:
    """Return the machine's count, unless the process is pinned to fewer, or its container has a lower limit."""
    count = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
    with suppress(OSError, ValueError):  # there is no such file, or the quota is "max"
        quota, period = map(int, _LIMIT.read_text().split())
        count = min(count, math.ceil(quota / period))
    return count
