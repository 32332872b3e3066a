"""A limit for the memory of a machine, with cgroups of version 1 or 2.

The limit covers processes, files in /tmp and /run, and the page cache of the machine's own files. With version 1, it
does not cover the buffers of TCP.
"""

import re
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.support.machine import CleanedUp

GIGABYTE = 10**9  # of 1 GiB, this leaves 74 MB to the kernel

# With 1 GB, Linux shrinks TCP's buffers when they reach 60 MB in all. Containers share that setting with their host.
SMALL_BUFFERS = ("sysctl", "--quiet", "net.ipv4.tcp_rmem=4096 131072 262144", "net.ipv4.tcp_wmem=4096 16384 262144")

_VERSION_1 = Path("/sys/fs/cgroup/memory")


def separate_cgroups(name: str) -> list[Path]:
    """Return the memory cgroup for a machine, if memory has its own hierarchy. The limits of the tests still apply."""
    own = re.search(r"(?m)^\d+:memory:/(.*)", Path("/proc/self/cgroup").read_text())
    return [_VERSION_1 / own[1] / name] if own else []


@contextmanager
def limited_by_version_1(name: str, processes: Sequence[int], parent: Path, limit: int, weight: int) -> Iterator[None]:
    """Give the processes one share of the processors, and a limit for their memory below the cgroup `parent`."""
    memory, processors = parent / name, Path("/sys/fs/cgroup/cpu", name)
    used = 0  # stays with the parent
    with ExitStack() as stack:
        for cgroup in (memory, processors):
            cgroup.mkdir()
            stack.callback(_dissolve, cgroup)
        for pid in processes:
            with suppress(ProcessLookupError, FileNotFoundError, IndexError):  # it has ended
                used += 1024 * int(re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0])
                for cgroup in (memory, processors):
                    (cgroup / "cgroup.procs").write_text(str(pid))
        (memory / "memory.limit_in_bytes").write_text(str(limit - used))
        (processors / "cpu.shares").write_text(str(1024 * weight // 100))
        yield


def _dissolve(cgroup: Path) -> None:
    while processes := (cgroup / "cgroup.procs").read_text().split():
        for pid in processes:
            with suppress(ProcessLookupError):
                (cgroup.parent / "cgroup.procs").write_text(pid)
    cgroup.rmdir()


def show_limit(limit: int) -> str:
    """Return the script that corrects a machine's /proc/meminfo, which shows the memory of this computer."""
    replace = f"s/^(Mem\\w+: +)[0-9]+/\\1{limit // 1024}/"
    return f"sed -E '{replace}' /proc/meminfo > /run/meminfo; mount --bind /run/meminfo /proc/meminfo"


class Memory(CleanedUp):
    """Limits a cgroup to `limit` bytes, without swap.

    `peak` is the most that processes and files in memory have used. The kernel's own peak includes the page cache,
    which fills any limit.
    """

    def __init__(self, cgroup: Path, limit: int) -> None:
        self.peak = 0
        self.cgroup = cgroup
        self._limit = limit
        self._is_version_1 = cgroup.is_relative_to(_VERSION_1)
        self._has_ended = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)

    def start(self) -> None:
        limit, swap = ("limit_in_bytes", "swappiness") if self._is_version_1 else ("max", "swap.max")
        self._thread.start()
        (self.cgroup / f"memory.{limit}").write_text(str(self._limit))
        (self.cgroup / f"memory.{swap}").write_text("0")

    def clean_up(self) -> None:
        self._has_ended.set()
        self._thread.join()

    def oom_kills(self) -> int:
        return self._read("oom_control" if self._is_version_1 else "events")["oom_kill"]

    def _watch(self) -> None:
        names = ("total_rss", "total_shmem") if self._is_version_1 else ("anon", "shmem")
        while not self._has_ended.wait(0.2):
            values = self._read("stat")
            self.peak = max(self.peak, sum(values[name] for name in names))

    def _read(self, file: str) -> dict[str, int]:
        lines = (self.cgroup / f"memory.{file}").read_text().splitlines()
        return {name: int(value) for name, value in map(str.split, lines)}
