"""The cost of a node without requests: this version, with and without alerts, an earlier version, and Consul.

All clusters run at the same time, each with three nodes and gunicorn. The figures are the mean of a cluster's nodes.
Processor time counts all processes of a node, also those that have ended. Memory counts the supervisor, and the lease
process or a Consul server: what each has for itself, and once what they share. LITEFS_BENCH_SECONDS is the duration.
"""

from __future__ import annotations

import os
import time
from contextlib import ExitStack
from statistics import mean
from typing import Any

import psutil

from tests.benchmarks.sides import running
from tests.faults.alerts.recipients import Recipients
from tests.released import LAST
from tests.support.cluster import Cluster
from tests.support.node import Node
from tests.support.switch import address

SECONDS = float(os.environ.get("LITEFS_BENCH_SECONDS", "120"))
EARLIER = f"Raft, version {LAST}"


def run() -> list[dict[str, Any]]:
    with ExitStack() as stack:

        def start(**options: Any) -> Cluster:
            return stack.enter_context(running(server="gunicorn", **options))

        clusters = {
            "Consul": start(election="consul"),
            EARLIER: start(network=True, release=LAST),
            "Raft": start(network=True),
            "Raft, alerts": start(network=True, ALERTS={"HEARTBEAT_URL": f"http://{address(1)}/"}),
        }
        recipients = stack.enter_context(Recipients(clusters["Raft, alerts"].network))
        clusters["Raft, alerts"].wait_for(lambda: recipients.heartbeats, "a heartbeat arrives", timeout=200)
        before, since = {side: _cpu_seconds(cluster) for side, cluster in clusters.items()}, time.monotonic()
        time.sleep(SECONDS)
        used = {side: _cpu_seconds(cluster) - before[side] for side, cluster in clusters.items()}
        took = time.monotonic() - since
        return [
            {
                "side": side,
                "mib": mean(_memory(cluster, node) for node in cluster.nodes) / 2**20,
                "cpu_percent": 100 * used[side] / took,
                "ratio": used[side] / used[EARLIER],
            }
            for side, cluster in clusters.items()
        ]


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    """Return the head, with the targets in brackets, and one line for each side."""
    rows = [[row["side"], f"{row['mib']:.1f}", f"{row['cpu_percent']:.1f}", f"{row['ratio']:.2f}"] for row in figures]
    return [["idle node", "MiB (80)", "% of a core", f"times {LAST} (1)"], *rows]


def _consul(cluster: Cluster) -> list[psutil.Process]:
    return [psutil.Process(cluster.consul.pid)] if cluster.election == "consul" else []


def _memory(cluster: Cluster, node: Node) -> int:
    found = [
        each.memory_full_info() for each in (psutil.Process(node.pid), *node.processes("lease"), *_consul(cluster))
    ]
    return sum(each.uss for each in found) + max(each.rss - each.uss for each in found)


def _cpu_seconds(cluster: Cluster) -> float:
    supervisors = [psutil.Process(node.pid) for node in cluster.nodes]
    nodes = [[each, *each.children(recursive=True), *_consul(cluster)] for each in supervisors]
    return mean(sum(sum(process.cpu_times()[:4]) for process in node) for node in nodes)
