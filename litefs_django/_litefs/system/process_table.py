"""Reads the kernel's counters of all processes (proc_pid_stat(5))."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class ProcessStat:
    pid: int
    parent: int
    session: int
    cpu_ticks: int  # user time and system time
    resident_pages: int


def read_processes() -> list[ProcessStat]:
    processes = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # the process has ended
            # The fields after the process's name, which may contain spaces.
            if fields := path.read_bytes().rpartition(b")")[2].split():
                process = ProcessStat(
                    pid=int(path.parent.name),
                    parent=int(fields[1]),
                    session=int(fields[3]),
                    cpu_ticks=int(fields[11]) + int(fields[12]),
                    resident_pages=int(fields[21]),
                )
                processes.append(process)
    return processes
