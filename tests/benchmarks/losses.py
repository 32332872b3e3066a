"""Acknowledged writes that are missing after the primary's host has failed again and again, with SYNCHRONOUS_MODE.

Clients on three hosts write all the time, over HTTP. The primary's host is lost (SIGKILL of all its processes), cut off
from the others, or paused (SIGSTOP of all its processes). It returns once another primary has acknowledged a write, so
that it cannot hide what the others lack. `lost` are acknowledged writes that no node has at the end. The line without
the mode shows that the program finds such writes.

`pause` is the time without an acknowledged write. The next round begins once the node that has returned votes: one
LEASE_TTL after its start. So LEASE_TTL is only 2 s.

LITEFS_BENCH_KILLS, LITEFS_BENCH_CUTS (and as many pauses) and LITEFS_BENCH_TWO_DATABASES set the numbers of rounds.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from tests.cluster.raft.cluster import RaftCluster, tags
from tests.cluster.raft.history import longest_pause
from tests.cluster.raft.network import network_problem
from tests.cluster.raft.writers import Outcome
from tests.cluster.run.nodes import SupervisedNode, wait_equal
from tests.machine import fuse_problem, litefs, wait_until

KILLS = int(os.environ.get("LITEFS_BENCH_KILLS", "200"))
CUTS = int(os.environ.get("LITEFS_BENCH_CUTS", "50"))
TWO_DATABASES = int(os.environ.get("LITEFS_BENCH_TWO_DATABASES", "50"))
LEASE_TTL = 2.0
SECOND = "second"  # name and alias of the other database (losses_settings.py)


class TwoDatabases(RaftCluster):
    """A cluster whose clients write each row to two databases."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        for node in self.nodes:
            node.environment["DJANGO_SETTINGS_MODULE"] = "tests.benchmarks.losses_settings"

    def _is_migrated(self) -> bool:
        primary = self.mounted_primary()
        migrate = ["migrate", "--run-syncdb", "-v0", f"--database={SECOND}"]
        return super()._is_migrated() and primary is not None and not primary.run_command(*migrate).returncode


@contextmanager
def kill(cluster: RaftCluster, node: SupervisedNode) -> Iterator[None]:
    cluster.kill(node, "all")
    yield
    cluster.restart(node)


@contextmanager
def cut_off(cluster: RaftCluster, node: SupervisedNode) -> Iterator[None]:
    cluster.network.isolate(cluster.host(node))
    yield
    cluster.network.heal()


def pause(cluster: RaftCluster, node: SupervisedNode) -> AbstractContextManager[None]:
    return cluster.stopped(node, "all")


@dataclass(frozen=True)
class Case:
    """A fault of the primary's host, and how often it happens."""

    name: str
    fault: Callable[[RaftCluster, SupervisedNode], AbstractContextManager[None]]
    rounds: int
    cluster: type[RaftCluster] = RaftCluster
    is_synchronous: bool = True


CASES = [
    Case("cut off, without SYNCHRONOUS_MODE", cut_off, min(CUTS, 5), is_synchronous=False),
    Case("killed", kill, KILLS),
    Case("cut off", cut_off, CUTS),
    Case("paused", pause, CUTS),
    Case("killed, two databases", kill, TWO_DATABASES, TwoDatabases),
]


def run() -> list[dict[str, Any]]:
    """One line for each case that has rounds."""
    if problem := fuse_problem() or network_problem():
        raise SystemExit(problem)
    return [_measure(case) for case in CASES if case.rounds]


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    lines = [["primary's host", "rounds", "acknowledged", "unknown", "lost", "pause p50 s", "pause max s"]]
    for row in figures:
        lost = f"{row['lost']}" + (f" ({row['target']})" if row["target"] is not None else "")
        counts = [str(row[name]) for name in ("rounds", "acknowledged", "unknown")]
        lines.append([row["fault"], *counts, lost, f"{row['pause_p50_s']:.2f}", f"{row['pause_max_s']:.2f}"])
    return lines


def _measure(case: Case) -> dict[str, Any]:
    began = time.monotonic()
    with (
        tempfile.TemporaryDirectory(prefix="litefs-bench-") as directory,
        case.cluster(3, Path(directory), litefs(), ttl=LEASE_TTL, SYNCHRONOUS_MODE=case.is_synchronous) as cluster,
    ):
        pauses = [_round(cluster, case) for _ in range(case.rounds)]
        summary = cluster.finish(may_lose=True)
        lost = {write.name for write in cluster.lost}
        if case.cluster is TwoDatabases:
            wait_equal(cluster.nodes, SECOND)
            lost |= {write.name for write in cluster.acknowledged()}.difference(tags(cluster.nodes[0], SECOND))
        print(f"{case.name}: {time.monotonic() - began:.0f} s, {summary}", file=sys.stderr)
        return {
            "fault": case.name,
            "rounds": case.rounds,
            "acknowledged": len(cluster.acknowledged()),
            "unknown": sum(write.outcome is Outcome.UNKNOWN for write in cluster.all_writes()),
            "lost": len(lost),
            "target": 0 if case.is_synchronous else None,
            "pause_p50_s": median(pauses),
            "pause_max_s": max(pauses),
        }


def _round(cluster: RaftCluster, case: Case) -> float:
    """Cause the fault once another node can take over. Return the longest time without an acknowledged write."""

    def explain() -> str:
        return "\n".join(f"{node.name}: {line}" for node in cluster.nodes for line in node.found("lease | ")[-20:])

    def is_ready() -> bool:
        new = cluster.mounted_primary()
        return (
            new is not None
            and all(node is new or node.follows(new) for node in cluster.nodes)
            and all(node.found("This node votes.") for node in cluster.nodes)
            and new.has_standby()
        )

    cluster.nodes[0].wait_for(is_ready, "all nodes are connected")
    primary = cluster.mounted_primary()
    assert primary is not None, explain()
    failed = cluster.fails_now()

    def has_new_primary() -> bool:
        last = (write for writer in cluster.writers.values() for write in writer.writes[-1:])
        return any(write.began > failed and write.by not in ("", primary.name) for write in last)

    with case.fault(cluster, primary):
        wait_until(has_new_primary, "another node is the primary", context=explain)
    return longest_pause(write for write in cluster.acknowledged() if write.ended > failed - 1)
