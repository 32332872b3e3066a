"""What a node costs that does nothing: supervisor and lease process, beside supervisor and a Consul server.

Memory is what each process has for itself, and once what they share: the libraries, of which one has all that the other
has. LITEFS_BENCH_SECONDS says how long the CPU time is counted.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from typing import Any

import psutil

from tests.benchmarks.sides import running

SECONDS = float(os.environ.get("LITEFS_BENCH_SECONDS", "60"))
MAXIMUM_MIB = 80.0
MAXIMUM_CPU = 6.0


def run() -> list[dict[str, Any]]:
    """Three idle nodes of each kind; the figures are of the one that takes most."""
    return [_raft(), _consul()]


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    """The head and one line for each side, a target in brackets."""
    lines = [["idle node", "MiB", "% of a core"]]
    for row in figures:
        targets = row["targets"]
        memory = f"{row['mib']:.1f}" + (f" ({targets['mib']:g})" if targets else "")
        lines.append([row["side"], memory, f"{row['cpu_percent']:.1f}" + (f" ({targets['cpu']:g})" if targets else "")])
    return lines


def _raft() -> dict[str, Any]:
    with running(tables=False) as cluster:
        groups = [[psutil.Process(node.pid), *node.processes("lease")] for node in cluster.nodes]
        targets = {"mib": MAXIMUM_MIB, "cpu": MAXIMUM_CPU}
        return {"side": "supervisor and lease process", **_most(groups), "targets": targets}


def _consul() -> dict[str, Any]:
    with running(election="consul", tables=False) as cluster:
        groups = [[psutil.Process(node.pid), psutil.Process(cluster.consul.pid)] for node in cluster.nodes]
        return {"side": "supervisor and a Consul server", **_most(groups), "targets": {}}


def _most(groups: Sequence[Sequence[psutil.Process]]) -> dict[str, float]:
    before = [sum(map(_cpu_seconds, group)) for group in groups]
    since = time.monotonic()
    time.sleep(SECONDS)
    took = time.monotonic() - since
    used = [sum(map(_cpu_seconds, group)) - earlier for group, earlier in zip(groups, before, strict=True)]
    return {"mib": max(map(_memory, groups)) / 2**20, "cpu_percent": 100 * max(used) / took}


def _memory(group: Sequence[psutil.Process]) -> int:
    found = [process.memory_full_info() for process in group]
    return sum(each.uss for each in found) + max(each.rss - each.uss for each in found)


def _cpu_seconds(process: psutil.Process) -> float:
    times = process.cpu_times()
    return float(times.user + times.system)
