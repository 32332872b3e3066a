"""The CPU time that a forwarded page costs the primary, beyond that of a page that it receives directly.

Three nodes with Raft run with default settings, and one worker each. Four clients request a page with ten small
queries, from the primary and through a replica in turn, in LITEFS_BENCH_ROUNDS short turns. The time is that of all
processes of a node. The difference is the median of the rounds, with their quartiles. Arguments select servers.
`deployed hop` measures the same through Caddy.
"""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import median, quantiles
from typing import Any, NamedTuple

from tests.benchmarks.deployed_cpu import process_ms
from tests.benchmarks.sides import new_cluster
from tests.support.node import Node

ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "60"))
TURN = 0.25  # seconds
CLIENTS = 4
ROWS = 10  # one for each query of the page
TARGET = 0.25  # milliseconds
SELECTABLE_PARTS = ["wsgi", "asgi", "gunicorn"]  # our two workers, and gunicorn's own


class Turn(NamedTuple):
    """Milliseconds of CPU time for each page."""

    primary: float
    entry: float


def run(*parts: str) -> list[dict[str, Any]]:
    return [_compare(server) for server in parts or SELECTABLE_PARTS]


def _compare(server: str) -> dict[str, Any]:
    options: dict[str, Any] = {"django": {"ROOT_URLCONF": "tests.benchmarks.versions_urls"}, "READS": []}
    with new_cluster(server=server, server_options=["--workers=1", "--threads=16"], **options) as cluster:
        cluster.start()
        primary, replica = cluster.primary, cluster.replica
        for number in range(ROWS):
            assert primary.fetch("POST", f"/tag/?name=tag{number}").status == 200
        _measure(primary, replica)  # warms up
        turns = [(_measure(primary, primary), _measure(primary, replica)) for _ in range(ROUNDS)]
    return {
        "server": server,
        "direct": median(direct.primary for direct, _ in turns),
        "forwarded": median(forwarded.primary for _, forwarded in turns),
        "entry": median(forwarded.entry for _, forwarded in turns),
        "differences": quantiles(forwarded.primary - direct.primary for direct, forwarded in turns),
    }


def _measure(primary: Node, entry: Node) -> Turn:
    processes = [[process.pid for process in node.processes("all")] for node in (primary, entry)]

    def used() -> list[int]:
        return [sum(map(process_ms, pids)) for pids in processes]

    def send(_: int) -> int:
        count = 0
        connection = entry.connect(timeout=10)
        while time.monotonic() < began + TURN:
            connection.request("GET", "/page/")
            response = connection.getresponse()
            assert response.read()
            assert response.status == 200
            count += 1
        connection.close()
        return count

    before = used()
    began = time.monotonic()
    with ThreadPoolExecutor(CLIENTS) as pool:
        pages = sum(pool.map(send, range(CLIENTS)))
    return Turn(*((after - earlier) / pages for after, earlier in zip(used(), before, strict=True)))


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    lines = [["server", "direct, ms", "forwarded", "ratio", "difference", "quartiles", "target", "entry node"]]
    for row in figures:
        low, difference, high = (f"{each:.2f}" for each in row["differences"])
        times = [f"{row['direct']:.2f}", f"{row['forwarded']:.2f}", f"{row['forwarded'] / row['direct']:.2f}"]
        lines.append([row["server"], *times, difference, f"{low} to {high}", f"{TARGET:.2f}", f"{row['entry']:.2f}"])
    return lines
