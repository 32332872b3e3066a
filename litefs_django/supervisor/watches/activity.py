"""Tells slow work from work that hangs, by the kernel's counters (proc(5)). Reading them never touches a disk."""

import os
import time
from collections.abc import Callable
from pathlib import Path

from litefs_django.cluster.raft.rules.timing import StallDetector
from litefs_django.system.processes import read_processes

TIMEOUT = 6.0  # seconds without progress after which work hangs
INTERVAL = 0.25  # seconds between two calls of `detect_hang`

_PROGRESS = 512 << 10  # bytes; logs and the checks themselves write less within TIMEOUT
_SECTOR = 512


class HangDetector:
    """Detects work that has neither ended nor progressed for `timeout` s. `count_bytes` returns a growing number."""

    def __init__(self, count_bytes: Callable[[], int] = lambda: 0, timeout: float = TIMEOUT) -> None:
        self._count_bytes = count_bytes
        self._stall_detector = StallDetector(timeout)
        self._work: object = None
        self._bytes: int | None = None  # the count at the last progress; None until the same work was seen twice
        self._steps = 0  # grows with each new work, and with each progress

    def detect_hang(self, work: object) -> bool:
        """Count the time since the last call, and return True if the work hangs. `work` identifies it, or is None."""
        if work is None or work != self._work:
            # Most work ends before the next call, so do not read /proc yet.
            self._work = work
            self._bytes = None
            self._steps += 1
        elif self._bytes is None:
            self._bytes = self._count_bytes()
        else:
            count = self._count_bytes()
            if abs(count - self._bytes) >= _PROGRESS:
                self._bytes = count
                self._steps += 1
        return self._stall_detector.is_stalled(self._steps, time.monotonic())


def bytes_written(device: int) -> int:
    """Return the bytes that the disk with this st_dev has finished writing.

    For a file system without a single device, such as Btrfs, ZFS or NFS, count those of the whole machine.
    """
    try:
        lines = Path("/proc/diskstats").read_text().splitlines()
    except FileNotFoundError:
        lines = []
    disks = {}
    for line in lines:
        fields = line.split()
        disk = os.makedev(int(fields[0]), int(fields[1]))
        sectors_written = int(fields[9])
        disks[disk] = sectors_written * _SECTOR
    if device in disks:
        return disks[device]
    pages = int(_read_fields("/proc/vmstat", " ").get("nr_written", 0))
    return sum(disks.values()) + pages * os.sysconf("SC_PAGE_SIZE")


def bytes_transferred(pid: int) -> int:
    """Return the bytes that a process has read and written; 0 if that is unknown."""
    fields = _read_fields(f"/proc/{pid}/io")
    return int(fields.get("rchar", 0)) + int(fields.get("wchar", 0))


def find_sleep(pid: int, thread: int) -> tuple[str, ...] | None:
    """Return a value that changes when a thread of a process wakes up. None if it is running, or unknown."""
    fields = _read_fields(f"/proc/{pid}/task/{thread}/status")
    if fields.get("State", "R").startswith("R"):
        return None
    return fields["voluntary_ctxt_switches"], fields["nonvoluntary_ctxt_switches"]


def has_stopped_process(session: int) -> bool:
    return any(process.is_stopped for process in read_processes() if process.session == session)


def is_stopped(pid: int) -> bool:
    """True if the process was stopped by a signal, such as SIGSTOP."""
    return _read_fields(f"/proc/{pid}/status").get("State", "").startswith("T")


def _read_fields(path: str, separator: str = ":") -> dict[str, str]:
    """Return the fields of a file in /proc; none if its process has ended, or belongs to another user."""
    try:
        lines = Path(path).read_text(errors="replace").splitlines()
    except FileNotFoundError, ProcessLookupError, PermissionError:
        return {}
    fields = {}
    for line in lines:
        name, _, value = line.partition(separator)
        fields[name] = value.strip()
    return fields
