"""Processes that load the site before a hold, so that requests need not wait for that (../DESIGN.md, "Preloading")."""

import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from litefs_django.deploy import pausing
from litefs_django.deploy.on_machine.machine_files import read_text
from litefs_django.deploy.this_site import here
from litefs_django.system.processes import read_processes
from litefs_django.system.threads import run_in_thread

_CGROUP = Path("/sys/fs/cgroup")

Spawn = Callable[[Mapping[str, str]], subprocess.Popen[bytes]]  # starts a process with these further variables


class Preloaded:
    """A process of `release` that pauses as in ../pausing.py. End the pause with either `resume` or `discard`.

    The process is usable only if it pauses at `point`.
    """

    def __init__(self, release: Path, spawn: Spawn, point: pausing.Point = pausing.Point.LOADED) -> None:
        self.release = release
        self._point = point
        self._file = here.RUN / f"pause-{time.monotonic_ns()}"
        self._file.touch()
        self._process = spawn({pausing.VARIABLE: str(self._file)})

    def is_loading(self) -> bool:
        return self._process.poll() is None and not read_text(self._file)

    def is_usable(self) -> bool:
        return self._process.poll() is None and read_text(self._file).split()[:1] == [self._point]

    def resume(self) -> subprocess.Popen[bytes]:
        self._file.unlink()
        return self._process

    def discard(self) -> None:
        """End the process in the background. It stays paused until then."""
        self._file.write_text(pausing.DISCARDED)
        self._process.terminate()
        run_in_thread(self._remove_after_exit)

    def _remove_after_exit(self) -> None:
        # A gunicorn that was killed may have left workers, which must not run.
        if self._process.wait() != -signal.SIGKILL:
            self._file.unlink()


def has_memory_for(count: int, *, like: int) -> bool:
    """Return True if so many processes fit into the free memory, each like the one with this id and its children."""
    pages = sum(process.resident_pages for process in read_processes() if like in (process.pid, process.parent))
    return count * pages * os.sysconf("SC_PAGESIZE") < free_memory()


def free_memory() -> int:
    """Return the bytes that new processes can use. A container or a site's slice may have less than /proc shows."""
    (kilobytes,) = re.findall(r"MemAvailable:\s+(\d+)", Path("/proc/meminfo").read_text())
    free = 1024 * int(kilobytes)
    for cgroup in (_CGROUP, _CGROUP / "litefs.slice" / f"{here.UNIT}.slice"):
        with suppress(ValueError):  # there is no limit
            # Unlike memory.current, this leaves out the page cache, which fills any limit.
            (used,) = re.findall(r"^anon (\d+)", read_text(cgroup / "memory.stat"), re.MULTILINE)
            free = min(free, int(read_text(cgroup / "memory.max")) - int(used))
    return free
