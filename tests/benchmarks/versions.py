"""Requests per second of this version and of the last released one.

Each side has three nodes with Raft and gunicorn. Four clients load one side at a time, in LITEFS_BENCH_ROUNDS turns of
half a second. A page makes ten small queries. The ratio is the median of the rounds, with their quartiles. This
version has all pages in READS, because the last one ran them on replicas. `hop` measures the default.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import median, quantiles
from typing import Any

from tests.benchmarks.sides import running
from tests.released import LAST
from tests.support.node import Node
from tests.support.visitor import Visitor

ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "40"))
TURN = 0.5  # seconds
CLIENTS = 4
TARGET = 0.95

# Gets a visitor, the primary and a replica, and returns the status.
Request = Callable[[Visitor, Node, Node], int | None]


def _write_and_read(visitor: Visitor, primary: Node, replica: Node) -> int:
    assert visitor.tag(replica).status == 200
    return visitor.get(replica, "/page/").status


REQUESTS: dict[str, Request] = {
    "single write": lambda visitor, primary, replica: visitor.tag(primary).status,
    "write in atomic()": lambda visitor, primary, replica: visitor.write(primary).status,
    "page, primary": lambda visitor, primary, replica: visitor.get(primary, "/page/").status,
    "page, replica": lambda visitor, primary, replica: visitor.get(replica, "/page/").status,
    "page in atomic(), replica": lambda visitor, primary, replica: visitor.get(replica, "/atomic/").status,
    "write and page, replica": _write_and_read,
}


def run() -> list[dict[str, Any]]:
    options: dict[str, Any] = {"server": "gunicorn", "django": {"ROOT_URLCONF": "tests.benchmarks.versions_urls"}}
    figures = []
    with running(release=LAST, **options) as old, running(READS=["*"], **options) as new:
        sides = {"old": (old.primary, old.standby), "new": (new.primary, new.standby)}
        assert len({Visitor().get(primary, "/page/").json["package"] for primary, _ in sides.values()}) == 2
        for name, request in REQUESTS.items():
            figures.append({"request": name, "target": TARGET, **_compare(partial(_measure, request), sides)})
    return figures


def _compare(measure: Callable[[Node, Node], float], sides: dict[str, tuple[Node, Node]]) -> dict[str, Any]:
    rates: dict[str, list[float]] = {side: [] for side in sides}
    for number in range(ROUNDS):
        for side in sorted(sides, reverse=bool(number % 2)):
            rates[side].append(measure(*sides[side]))
    ratios = [ours / theirs for ours, theirs in zip(rates["new"], rates["old"], strict=True)]
    return {**{side: median(rates[side]) for side in sides}, "ratios": quantiles(ratios)}


def _measure(request: Request, primary: Node, replica: Node) -> float:
    began = time.monotonic()

    def send(visitor: Visitor) -> int:
        count = 0
        while time.monotonic() < began + TURN:
            assert request(visitor, primary, replica) == 200
            count += 1
        return count

    with ThreadPoolExecutor(CLIENTS) as pool:
        total = sum(pool.map(send, [Visitor() for _ in range(CLIENTS)]))
    return total / (time.monotonic() - began)


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    lines = [["request", LAST, "this version", "ratio", "quartiles", "target"]]
    for row in figures:
        low, ratio, high = (f"{each:.2f}" for each in row["ratios"])
        rates = f"{row['old']:.0f}", f"{row['new']:.0f}"
        lines.append([row["request"], *rates, ratio, f"{low} to {high}", f"{row['target']:.2f}"])
    return lines
