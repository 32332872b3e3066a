"""The delay of replicas and backup, and the memory, while two processes with 32 threads write without a pause.

The reference is a single writer on the same cluster. The delay of a transaction is the time between LiteFS's events
on the primary and on a replica.
"""

from __future__ import annotations

import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from litefs_django._litefs.config.parse import parse_settings
from litefs_django._litefs.health.backup import backup_reports
from litefs_django._litefs.health.facts import Facts
from litefs_django._litefs.health.supervisor_status import ask_own_status
from litefs_django._litefs.replication.events import litefs_events
from tests.benchmarks import commits
from tests.support.cluster import Cluster
from tests.support.node import DATABASE, Node

TURNS = 5  # of commits.SECONDS

table = commits.table


def run() -> list[dict[str, Any]]:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="litefs-bench-")))
        cluster = commits.start_cluster(stack, 3, BACKUP=directory.as_uri())
        side = commits.Side(stack, cluster.primary)
        side.prepare()
        return [_measure(side, cluster, load) for load in ("1x1", "2x32")]


def _measure(side: commits.Side, cluster: Cluster, load: str) -> dict[str, Any]:
    primary, events, behind = cluster.primary, {node: _follow(node) for node in cluster.nodes}, []
    settings = parse_settings(primary.litefs, {"default": DATABASE})
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(lambda: [side.write("create", load)[0] for _ in range(TURNS)])
        while not writing.done():
            time.sleep(0.5)
            facts = Facts(settings, supervisors={primary.name: ask_own_status(primary.run_path, 30)})
            behind += [it.behind for it in backup_reports(facts)]
    cluster.wait_equal()
    sent = dict(events.pop(primary))
    delays = [1000 * (at - sent[txid]) for found in events.values() for txid, at in dict(found).items() if txid in sent]
    memory = sum(process.memory_info().rss for process in primary.processes("all"))
    return {
        "load": load,
        "per second": median(writing.result()),
        "replicas p50 ms": median(delays),
        "replicas p99 ms": quantiles(delays, n=100)[98],
        "backup behind, at most s": max(behind),
        "memory of the primary MB": memory / 1e6,
    }


def _follow(node: Node) -> dict[str, float]:
    """Return the time of each TXID on this node. A thread adds them until LiteFS ends."""
    times = {}

    def follow() -> None:
        with suppress(OSError):
            for event in litefs_events(f"http://{node.node_file.litefs_address()}"):
                if event["type"] == "tx":
                    times[event["data"]["txID"]] = time.monotonic()

    threading.Thread(target=follow, daemon=True).start()
    return times
