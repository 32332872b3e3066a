"""Requests per second of this version, and of the one whose queries did not wait for the standby.

Each side has three nodes with Raft and this package's WSGI worker. Four clients load one side at a time, in
LITEFS_BENCH_ROUNDS turns of half a second. A page makes twenty small queries. Beside *few* writes, one more client
writes ten times a second. Beside *all*, eight write without a pause. The ratio is the median of the rounds, with their
quartiles. LITEFS_BENCH_SYNC_MS makes each sync take that long. Arguments select parts.
"""

import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import median, quantiles
from typing import Any, NamedTuple

from tests.benchmarks.sides import running
from tests.benchmarks.slow_syncs import slow_down_syncs
from tests.support.node import Node
from tests.support.visitor import Visitor

EARLIER = "b776dae9"
ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "40"))
SYNC = float(os.environ.get("LITEFS_BENCH_SYNC_MS", "0")) / 1000
TURN = 0.5  # seconds
CLIENTS = 4

# Gets a visitor, the primary and a replica, and returns the status.
Request = Callable[[Visitor, Node, Node], int | None]


class Load(NamedTuple):
    """The requests that count, and the `writers` beside them, each of which pauses for `pause` seconds."""

    request: Request
    clients: int = CLIENTS
    writers: int = 0
    pause: float = 0.0
    target: float = 0.95


def _write(visitor: Visitor, primary: Node, replica: Node) -> int | None:
    return visitor.tag(primary).status


def _read_and_write(visitor: Visitor, primary: Node, replica: Node) -> int | None:
    return visitor.write(primary, "read-first").status


def _page(visitor: Visitor, primary: Node, replica: Node) -> int:
    return visitor.get(primary, "/long/").status


def _forwarded_page(visitor: Visitor, primary: Node, replica: Node) -> int:
    return visitor.get(replica, "/long/").status


LOADS = {
    "forms": {
        "single write": Load(_write),
        "write in atomic()": Load(lambda visitor, primary, replica: visitor.write(primary).status),
        "read and write in atomic()": Load(_read_and_write),
        "the same, one client": Load(_read_and_write, clients=1),
    },
    "pages": {
        "page, primary": Load(_page),
        "page, replica": Load(_forwarded_page),
        "page in READS, replica": Load(lambda visitor, primary, replica: visitor.get(replica, "/reads/").status),
        "page beside few writes": Load(_forwarded_page, writers=1, pause=0.1),
        "page beside all writes": Load(_forwarded_page, writers=8, target=1 / 1.5),
    },
}
SELECTABLE_PARTS = list(LOADS)


def run(*parts: str) -> list[dict[str, Any]]:
    slow_down_syncs(SYNC)
    django = {"ROOT_URLCONF": "tests.benchmarks.versions_urls"}
    options: dict[str, Any] = {"server": "wsgi", "server_options": ["--threads=16"], "django": django}
    figures = []
    with running(release=EARLIER, READS=["/reads/"], **options) as old, running(READS=["/reads/"], **options) as new:
        sides = {"old": (old.primary, old.standby), "new": (new.primary, new.standby)}
        assert len({Visitor().get(primary, "/page/").json["package"] for primary, _ in sides.values()}) == 2
        for part in parts or LOADS:
            for name, load in LOADS[part].items():
                figures.append({"request": name, "target": load.target, **_compare(partial(_measure, load), sides)})
    return figures


def _compare(measure: Callable[[Node, Node], float], sides: dict[str, tuple[Node, Node]]) -> dict[str, Any]:
    rates: dict[str, list[float]] = {side: [] for side in sides}
    for number in range(ROUNDS):
        for side in sorted(sides, reverse=bool(number % 2)):
            rates[side].append(measure(*sides[side]))
    ratios = [ours / theirs for ours, theirs in zip(rates["new"], rates["old"], strict=True)]
    return {**{side: median(rates[side]) for side in sides}, "ratios": quantiles(ratios)}


def _measure(load: Load, primary: Node, replica: Node) -> float:
    began = time.monotonic()

    def send(request: Request, pause: float = 0.0) -> int:
        visitor = Visitor()
        count = 0
        while time.monotonic() < began + TURN:
            assert request(visitor, primary, replica) == 200
            count += 1
            time.sleep(pause)
        return count

    with ThreadPoolExecutor(load.clients + load.writers) as pool:
        writers = [pool.submit(send, _write, load.pause) for _ in range(load.writers)]
        total = sum(pool.map(send, [load.request] * load.clients))
        seconds = time.monotonic() - began
    assert all(writer.result() for writer in writers)
    return total / seconds


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    lines = [["request", EARLIER, "this version", "ratio", "quartiles", "target"]]
    for row in figures:
        low, ratio, high = (f"{each:.2f}" for each in row["ratios"])
        rates = f"{row['old']:.0f}", f"{row['new']:.0f}"
        lines.append([row["request"], *rates, ratio, f"{low} to {high}", f"{row['target']:.2f}"])
    return lines
