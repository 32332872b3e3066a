"""The CPU time of deployed machines, by kind of process."""

import time
from collections import Counter
from pathlib import Path

from tests.system.deploy.machines import Machines

# A part of each kind's command line. The first match counts. The last release has other packages.
_COMMANDS = {
    "lease": ".election",
    "supervisor": ".supervisor",
    "launcher": "on_machine.server",
    "worker": "gunicorn",
    "Caddy": "caddy run",
    "LiteFS": "litefs mount",
}
KINDS = ("worker", "Caddy", "LiteFS", "lease", "supervisor", "launcher", "other")


def cpu_ms(machines: Machines, *, is_plain: bool = False, only: int | None = None) -> Counter[str]:
    """Return the milliseconds so far of the plain site's services, or of all else on the machines, or on one."""
    pattern = f"litefs-test-{machines.computer}-{only or '*'}"
    root = Path("/sys/fs/cgroup")
    cgroups = [*root.glob(pattern), *root.glob(f"unified/{pattern}")]
    plain = _by_kind([service for cgroup in cgroups for service in cgroup.rglob("plain*.service")])
    return plain if is_plain else _by_kind(cgroups) - plain


def process_ms(pid: int) -> int:
    clock = ~pid << 3 | 2  # as clock_getcpuclockid(3), which Python lacks
    return time.clock_gettime_ns(clock) // 10**6


def _by_kind(cgroups: list[Path]) -> Counter[str]:
    """The kind "other" includes the processes that have ended."""
    used = Counter[str]()
    for cgroup in cgroups:
        for processes in cgroup.rglob("cgroup.procs"):
            for pid in processes.read_text().split():
                used.update(_of_process(int(pid)))
    microseconds = sum(int((cgroup / "cpu.stat").read_text().split()[1]) for cgroup in cgroups)
    used["other"] = microseconds // 1000 - used.total()
    return used


def _of_process(pid: int) -> dict[str, int]:
    try:
        command = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
        milliseconds = process_ms(pid)
    except OSError:  # it has ended
        return {}
    for kind, part in _COMMANDS.items():
        if part in command:
            return {kind: milliseconds}
    return {}
