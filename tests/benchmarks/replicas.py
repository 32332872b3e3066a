"""Replication delay and throughput of a replica that serves pages.

Three nodes of the example elect their primary. `wrk` (Debian's package) requests the example's page from one replica,
through 1 to 64 connections, while a process writes 10 times per second on the primary. The delay of a write is the time
between its acknowledgement and LiteFS's event on the replica.

The last rows show the effect of the size and the number of databases. `--json` is the input of chart.py.
LITEFS_BENCH_SECONDS sets for how many whole seconds each row is measured.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import quantiles
from typing import Any

from litefs_django._litefs.replication.events import litefs_events
from litefs_django._litefs.system.node_file import NodeFile
from tests.support.machine import ROOT, fuse_problem, litefs

SECONDS = int(os.environ.get("LITEFS_BENCH_SECONDS", "20"))
RATE = 10  # writes per second
MAXIMUM_P99 = {1: 25.0, 4: 25.0, 16: 60.0}  # ms, by connections


@dataclass(frozen=True)
class Site:
    """One cluster to measure, with each of these numbers of connections."""

    connections: tuple[int, ...]
    megabytes: int = 10
    databases: int = 1
    is_atomic: bool = False


SITES = [
    Site((1, 4, 16, 64)),
    Site((1, 4, 16), is_atomic=True),
    Site((4,), megabytes=100),
    Site((4,), megabytes=2000),
    Site((4,), databases=2),
    Site((4,), databases=4),
]


def run() -> list[dict[str, Any]]:
    """One row for each site and number of connections."""
    if problem := fuse_problem():
        raise SystemExit(problem)
    if shutil.which("wrk") is None:
        raise SystemExit("wrk is missing. Install Debian's package wrk.")
    return [row for site in SITES for row in _measure(site)]


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    names = ["databases", "megabytes", "is_atomic", "connections"]
    delays = ["p50 ms", "p99 ms", "max ms"]
    lines = [["databases", "MB each", "ATOMIC_REQUESTS", "connections", "pages/s", "errors", *delays]]
    for row in figures:
        p99 = f"{row['p99_ms']:.1f}" + (f" ({row['target']:g})" if row["target"] else "")
        delays = [f"{row['p50_ms']:.1f}", p99, f"{row['max_ms']:.1f}"]
        lines.append([*(str(row[name]) for name in names), f"{row['pages_per_s']:.0f}", str(row["errors"]), *delays])
    return lines


def _measure(site: Site) -> Iterator[dict[str, Any]]:
    with _running(site) as nodes:
        primary, replica = sorted(nodes, key=_is_replica)[:2]
        with _writing(primary, site) as writes:
            events = _Events(replica)
            _request(replica, 1, 3)  # warms up
            for connections in site.connections:
                first = len(writes)
                pages_per_s, errors = _request(replica, connections, SECONDS)
                delays = [events.delay(*write) for write in writes[first:]]
                cuts = quantiles(delays, n=100, method="inclusive")
                is_target = site.megabytes == 10 and site.databases == 1
                yield {
                    "databases": site.databases,
                    "megabytes": site.megabytes,
                    "is_atomic": site.is_atomic,
                    "connections": connections,
                    "pages_per_s": pages_per_s,
                    "errors": errors,
                    "p50_ms": cuts[49],
                    "p99_ms": cuts[98],
                    "max_ms": max(delays),
                    "target": MAXIMUM_P99.get(connections) if is_target else None,
                }


@contextmanager
def _running(site: Site) -> Iterator[list[Any]]:
    """Run three nodes of the example, which elect their primary."""
    sys.path.append(str(ROOT / "example_project"))
    from nodes import cluster

    with tempfile.TemporaryDirectory(prefix="litefs-bench-") as directory:
        Path(directory, "litefs").symlink_to(litefs())  # the name by which the nodes find it on PATH
        nodes = cluster(Path(directory), is_async=False, show=False)
        try:
            for node in nodes:
                node.environment |= {
                    "DJANGO_SETTINGS_MODULE": "tests.benchmarks.replicas_settings",
                    "LITEFS_BENCH_DATABASES": str(site.databases),
                    "PATH": f"{directory}:{os.environ['PATH']}",
                    "PYTHONPATH": f"{ROOT}:{ROOT / 'example_project'}",
                    **({"LITEFS_BENCH_ATOMIC": "1"} if site.is_atomic else {}),
                }
                node.start()
            for node in nodes:
                node.wait_until_it_answers()
            yield nodes
        finally:
            for node in nodes:
                node.stop()


def _is_replica(node: Any) -> bool:
    return not (Path(node.environment["LITEFS_MOUNT_PATH"]) / "db.sqlite3").stat().st_mode & 0o200


@contextmanager
def _writing(primary: Any, site: Site) -> Iterator[list[tuple[str, int, float]]]:
    """Fill the databases, then write. Yield the writes: name of the database, TXID and time."""
    writes: list[tuple[str, int, float]] = []
    with subprocess.Popen(
        [sys.executable, "-m", "tests.benchmarks.replicas_writer", str(site.megabytes), str(RATE)],
        env=primary.environment,
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        lines = process.stdout
        try:
            assert lines.readline() == "filled\n"
            process.stdin.write("\n")
            process.stdin.flush()

            def read() -> None:
                for line in lines:
                    name, txid, acknowledged = line.split()
                    writes.append((name, int(txid), float(acknowledged)))

            threading.Thread(target=read, daemon=True).start()
            yield writes
        finally:
            process.kill()


class _Events:
    """The times at which a node's LiteFS has applied transactions."""

    def __init__(self, node: Any) -> None:
        self._times: dict[tuple[str, int], float] = {}
        address = NodeFile(Path(node.environment["LITEFS_RUN_PATH"])).litefs_address()
        threading.Thread(target=self._follow, args=[f"http://{address}"], daemon=True).start()

    def _follow(self, url: str) -> None:
        for event in litefs_events(url):
            if event["type"] == "tx":
                self._times[event["db"], int(event["data"]["txID"], 16)] = time.monotonic()

    def delay(self, database: str, txid: int, acknowledged: float) -> float:
        """Return the delay of a write in ms. Raise TimeoutError if it does not arrive within 30 s."""
        deadline = time.monotonic() + 30
        while (applied := self._times.get((database, txid))) is None:
            if time.monotonic() > deadline:
                raise TimeoutError(f"transaction {txid} of {database} has not arrived")
            time.sleep(0.01)
        return max(0.0, applied - acknowledged) * 1000


def _request(node: Any, connections: int, seconds: int) -> tuple[float, int]:
    """Request pages with wrk. Return pages per second, and the number of errors."""
    options = ["--threads=1", f"--connections={connections}", f"--duration={seconds}s", "--timeout=10s"]
    options.append("--header=Connection: close")  # otherwise one of gunicorn's workers can get all connections
    output = subprocess.run(["wrk", *options, node.url], check=True, capture_output=True, text=True).stdout
    found = re.search(r"Requests/sec:\s+([\d.]+)", output)
    assert found is not None, output
    errors = re.findall(r"(?:connect|read|write|timeout) (\d+)|Non-2xx or 3xx responses: (\d+)", output)
    return float(found[1]), sum(int(number) for pair in errors for number in pair if number)
