"""The cost of a write through a replica, in this version and in the last released one.

Each side has three nodes with one of our workers each. Visitors keep their connections, and load one side at a time, in
short turns. `time` is that of a response, and `CPU` that of all processes of the three nodes, for one write. The ratio
is the median of the pairs of turns, with its 95 % confidence interval.

Two clusters with the same code can differ a little, so both sides start anew halfway. LITEFS_BENCH_ROUNDS is the number
of pairs of turns. Arguments select interfaces. `same` runs this version on both sides, to show the method's error.
"""

import math
import os
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from itertools import product
from statistics import median
from typing import Any

from tests.benchmarks.deployed_cpu import process_ms
from tests.benchmarks.sides import running
from tests.released import LAST
from tests.support.cluster import Cluster
from tests.support.visitor import Visitor

ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "60"))
STARTS = 2
TURN = 0.15  # seconds
WARM_UP = 2  # pairs of turns
TARGET = 1.05
WRITES = {"single statement": "/tag/", "atomic()": "/atomic-tag/"}
VISITORS = (1, 8)
INTERFACES = ("wsgi", "asgi")
SELECTABLE_PARTS = [*INTERFACES, "same"]

Row = tuple[str, int, str]  # the write, the number of visitors, and the figure


def run(*parts: str) -> list[dict[str, Any]]:
    figures = []
    for interface in [name for name in INTERFACES if name in parts] or INTERFACES:
        pairs: dict[Row, list[tuple[float, float]]] = defaultdict(list)
        for _ in range(STARTS):
            for row, old, new in _take_turns(interface, "" if "same" in parts else LAST):
                pairs[row].append((old, new))
        for (write, visitors, figure), found in pairs.items():
            names = {"interface": interface, "write": write, "visitors": visitors, "figure": figure}
            figures.append(names | _summary(found))
    return figures


def _take_turns(interface: str, release: str) -> Iterator[tuple[Row, float, float]]:
    """Start both sides, and yield the milliseconds of the release and of this version in each pair of turns."""
    options: dict[str, Any] = {
        "server": interface,
        "server_options": ["--threads=16", "--keep-alive=60"],
        "django": {"ROOT_URLCONF": "tests.benchmarks.versions_urls"},
    }
    with running(release=release, **options) as old, running(**options) as new:
        packages = {Visitor().get(side.primary, "/page/").json["package"] for side in (old, new)}
        assert len(packages) == (2 if release else 1), packages
        for (write, path), visitors in product(WRITES.items(), VISITORS):
            with ExitStack() as stack:
                sides = [_Side(cluster, path, visitors, stack) for cluster in (old, new)]
                for number in range(-WARM_UP, ROUNDS // STARTS):
                    turns = {side: side.take_turn() for side in (sides if number % 2 else reversed(sides))}
                    for figure in ("time", "CPU") if number >= 0 else ():
                        yield (write, visitors, figure), turns[sides[0]][figure], turns[sides[1]][figure]


class _Side:
    """Visitors of a cluster's standby."""

    def __init__(self, cluster: Cluster, path: str, visitors: int, stack: ExitStack) -> None:
        standby = cluster.standby
        self._path = path
        self._primary = cluster.primary.name
        self._pids = [process.pid for node in cluster.nodes for process in node.processes("all")]
        self._connections = [stack.enter_context(closing(standby.connect())) for _ in range(visitors)]
        self._pool = stack.enter_context(ThreadPoolExecutor(visitors))

    def take_turn(self) -> dict[str, float]:
        """Return the milliseconds of one write."""
        before = sum(map(process_ms, self._pids))
        times = [each for found in self._pool.map(self._write, self._connections) for each in found]
        used = sum(map(process_ms, self._pids)) - before
        return {"time": 1000 * sum(times) / len(times), "CPU": used / len(times)}

    def _write(self, connection: HTTPConnection) -> list[float]:
        times = []
        end = time.monotonic() + TURN
        while (began := time.monotonic()) < end:
            connection.request("POST", f"{self._path}?name=tag", b"")
            response = connection.getresponse()
            body = response.read().decode()
            times.append(time.monotonic() - began)
            assert response.status == 200, body
            assert self._primary in body, "The primary has changed"
        return times


def _summary(pairs: list[tuple[float, float]]) -> dict[str, float]:
    ratios = sorted(new / old for old, new in pairs)
    # The number of values below the true median is binomial.
    outside = max(0, math.floor(len(ratios) / 2 - 0.98 * math.sqrt(len(ratios))) - 1)
    return {
        "old_ms": median(old for old, _ in pairs),
        "new_ms": median(new for _, new in pairs),
        "ratio": median(ratios),
        "low": ratios[outside],
        "high": ratios[-1 - outside],
    }


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    lines = [["workers", "write", "visitors", "figure", f"{LAST} ms", "this version ms", "ratio", "95 %", "target"]]
    for row in figures:
        names = [str(row[key]) for key in ("interface", "write", "visitors", "figure")]
        times = [f"{row[key]:.2f}" for key in ("old_ms", "new_ms")]
        lines.append([*names, *times, f"{row['ratio']:.3f}", f"{row['low']:.3f} to {row['high']:.3f}", f"<= {TARGET}"])
    return lines
