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

from tests.support.cluster import Cluster
from tests.support.history import longest_pause
from tests.support.machine import fuse_problem
from tests.support.network import network_problem
from tests.support.node import Node
from tests.support.traffic import Traffic
from tests.support.visitor import Outcome, now

KILLS = int(os.environ.get("LITEFS_BENCH_KILLS", "200"))
CUTS = int(os.environ.get("LITEFS_BENCH_CUTS", "50"))
TWO_DATABASES = int(os.environ.get("LITEFS_BENCH_TWO_DATABASES", "50"))
LEASE_TTL = 2.0
SECOND = "second.sqlite3"
BOTH = {"SECOND_DATABASE": True, "ROOT_URLCONF": "tests.benchmarks.losses_urls"}  # each row goes to two databases


@contextmanager
def kill(cluster: Cluster, node: Node) -> Iterator[None]:
    node.kill_remaining()
    yield
    node.start()


@contextmanager
def cut_off(cluster: Cluster, node: Node) -> Iterator[None]:
    cluster.network.isolate(cluster.host(node))
    yield
    cluster.network.heal()


def pause(cluster: Cluster, node: Node) -> AbstractContextManager[None]:
    return node.paused("all")


@dataclass(frozen=True)
class Case:
    """A fault of the primary's host, and how often it happens."""

    name: str
    fault: Callable[[Cluster, Node], AbstractContextManager[None]]
    rounds: int
    django: dict[str, Any] | None = None
    is_synchronous: bool = True


CASES = [
    Case("cut off, without SYNCHRONOUS_MODE", cut_off, min(CUTS, 5), is_synchronous=False),
    Case("killed", kill, KILLS),
    Case("cut off", cut_off, CUTS),
    Case("paused", pause, CUTS),
    Case("killed, two databases", kill, TWO_DATABASES, BOTH),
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
    settings: dict[str, Any] = {
        "LEASE_TTL": LEASE_TTL,
        "FORWARDING_TIMEOUT": 5,
        "SYNCHRONOUS_MODE": case.is_synchronous,
    }
    with (
        tempfile.TemporaryDirectory(prefix="litefs-bench-") as directory,
        Cluster(Path(directory), network=True, server="gunicorn", django=case.django, **settings) as cluster,
    ):
        with Traffic(cluster.nodes, pause=0.05) as traffic, traffic.disturbed(may_lose=True):
            pauses = [_round(cluster, traffic, case) for _ in range(case.rounds)]
        traffic.check(cluster)
        lost = {write.name for write in traffic.lost}
        if case.django is BOTH:
            cluster.wait_equal(SECOND)
            lost |= {write.name for write in traffic.acknowledged()}.difference(cluster.nodes[0].tags(SECOND))
        print(f"{case.name}: {time.monotonic() - began:.0f} s, {len(lost)} lost", file=sys.stderr)
        return {
            "fault": case.name,
            "rounds": case.rounds,
            "acknowledged": len(traffic.acknowledged()),
            "unknown": sum(write.outcome is Outcome.UNKNOWN for write in traffic.visits),
            "lost": len(lost),
            "target": 0 if case.is_synchronous else None,
            "pause_p50_s": median(pauses),
            "pause_max_s": max(pauses),
        }


def _round(cluster: Cluster, traffic: Traffic, case: Case) -> float:
    """Cause the fault once another node can take over. Return the longest time without an acknowledged write."""
    cluster.wait_voting()
    primary, failed = cluster.wait_settled(), now()
    with case.fault(cluster, primary):
        cluster.wait_for(lambda: {it.by for it in traffic.acknowledged(failed)} - {primary.name}, "a new primary")
    return longest_pause(write for write in traffic.acknowledged() if write.ended > failed - 1)
