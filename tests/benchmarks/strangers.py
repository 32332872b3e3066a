"""A cluster before and while clients without the secret flood the RELAY_PORT of its primary.

One writer writes on the primary. `lag` is the time until both replicas have a write. `reconnect` is the time until a
replica whose LiteFS was killed follows the primary again. LITEFS_BENCH_SECONDS sets the length of each phase.
"""

import os
import time
from contextlib import closing, nullcontext
from statistics import median
from typing import Any

from django.db import OperationalError

from tests.benchmarks.sides import running
from tests.support.cluster import Cluster
from tests.support.connections import open_connection
from tests.support.node import Node
from tests.support.project.models import Author
from tests.support.strangers import strangers

SECONDS = float(os.environ.get("LITEFS_BENCH_SECONDS", "30"))
TARGETS = {"lag_max_ms": 100.0, "failed": 0, "mib": 30.0}


def run() -> list[dict[str, Any]]:
    """Return figures without such clients, and with four threads of them."""
    with running() as cluster:
        member = cluster.primary.member
        flood = strangers((member["ADDRESS"], member["RELAY_PORT"]))
        figures = []
        for name, context in (("none", nullcontext([0])), ("4 threads", flood)):
            with context as counts:
                figures.append({"strangers": name, **_measure(cluster), "targets": TARGETS})
            figures[-1]["connections"] = sum(counts)
        return figures


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    """The head and one line for each phase, a target in brackets."""
    columns = {
        "connections": "connections",
        "writes": "writes",
        "failed": "failed",
        "lag_p50_ms": "lag p50 ms",
        "lag_max_ms": "lag max ms",
        "reconnect": "reconnect s",
        "mib": "more MiB",
    }
    lines = [["strangers", *columns.values()]]
    for row in figures:
        targets = row["targets"]
        cells = (f"{row[key]:.4g}" + (f" ({targets[key]:g})" if key in targets else "") for key in columns)
        lines.append([row["strangers"], *cells])
    return lines


def _measure(cluster: Cluster) -> dict[str, Any]:
    nodes, primary, replicas = cluster.nodes, cluster.primary, cluster.replicas
    before = [_memory(node) for node in nodes]
    lags, failed = _write(primary, replicas, time.monotonic() + SECONDS)
    killed = replicas[0].litefs_process()
    killed.kill()
    killed.wait()
    begun = time.monotonic()
    replicas[0].wait_for(lambda: replicas[0].is_up() and replicas[0].follows(primary), "the replica follows again")
    reconnect = time.monotonic() - begun
    more_lags, more_failed = _write(primary, replicas, time.monotonic() + SECONDS / 4)
    lags += more_lags
    assert lags, "All writes failed"
    return {
        "writes": len(lags),
        "failed": failed + more_failed,
        "lag_p50_ms": median(lags) * 1000,
        "lag_max_ms": max(lags) * 1000,
        "reconnect": reconnect,
        "mib": max(after - old for old, after in zip(before, map(_memory, nodes), strict=True)) / (1 << 20),
    }


def _write(primary: Node, replicas: list[Node], until: float) -> tuple[list[float], int]:
    """Write rows one by one. Return the seconds until all replicas had each row, and the number of failures."""
    lags, failed = [], 0
    with closing(open_connection(primary)) as connection:
        while time.monotonic() < until:
            try:
                Author.objects.using(connection.alias).create(name=str(time.monotonic_ns()))
            except OperationalError:
                failed += 1
                continue
            written, position = time.monotonic(), primary.position()
            assert position is not None
            for replica in replicas:
                while (found := replica.position()) is None or found.txid < position.txid:
                    time.sleep(0.0005)
            lags.append(time.monotonic() - written)
            time.sleep(0.01)
    return lags, failed


def _memory(node: Node) -> int:
    """Return the memory of the node's lease process in bytes."""
    return sum(process.memory_info().rss for process in node.processes("lease"))
