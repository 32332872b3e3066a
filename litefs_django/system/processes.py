"""Processes as the kernel sees them: their counters, their return codes, and their share of the processors."""

import math
import os
import signal
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

# A container sees its own control group here (the kernel's cgroup-v2.rst, "CPU Interface Files").
_CPU_LIMIT = Path("/sys/fs/cgroup/cpu.max")


@dataclass(frozen=True)
class ProcessStat:
    pid: int
    parent: int
    session: int
    is_stopped: bool  # by a signal, such as SIGSTOP
    resident_pages: int


def read_processes() -> list[ProcessStat]:
    """Return the counters of all processes (proc_pid_stat(5))."""
    processes = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # the process has ended
            # The fields after the process's name, which may contain spaces.
            if fields := path.read_bytes().rpartition(b")")[2].split():
                process = ProcessStat(
                    pid=int(path.parent.name),
                    parent=int(fields[1]),
                    session=int(fields[3]),
                    is_stopped=fields[0] == b"T",
                    resident_pages=int(fields[21]),
                )
                processes.append(process)
    return processes


def exit_reason(code: int) -> str:
    """Return "exit code 1" or "SIGKILL" for a return code of subprocess."""
    if code >= 0:
        return f"exit code {code}"
    try:
        return signal.Signals(-code).name
    except ValueError:  # most real-time signals have no name
        return f"signal {-code}"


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


def count_processors() -> int:
    """Return the machine's count, unless the process is pinned to fewer, or its container has a lower limit."""
    count = os.process_cpu_count() or 1
    with suppress(OSError, ValueError):  # there is no such file, or the quota is "max"
        quota, period = map(int, _CPU_LIMIT.read_text().split())
        count = min(count, math.ceil(quota / period))
    return count
