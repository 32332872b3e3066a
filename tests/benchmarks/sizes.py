"""What a large database costs: time, memory and disk space of three real nodes that share one machine.

LITEFS_BENCH_GB says how large the databases are. LZ4 halves their rows. Each database needs ten times its size on the
disk with the temporary directory.
"""

import os
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import psutil

from tests.benchmarks.sides import new_cluster
from tests.support.node import Node

SIZES = [float(size) for size in os.environ.get("LITEFS_BENCH_GB", "1,5").split(",")]
TIMEOUT = 3600.0


def run() -> list[dict[str, Any]]:
    return [_measure(size) for size in SIZES]


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    """Return the head and one line for each figure."""
    names = [name for name in figures[0] if name != "gb"]
    return [
        ["", *(f"{row['gb']:g} GB" for row in figures)],
        *([n, *(f"{row[n]:.1f}" for row in figures)] for n in names),
    ]


class _Peak(threading.Thread):
    """The most memory and disk space that a node uses."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        super().__init__(daemon=True)
        self.litefs = self.lease = self.disk = 0.0
        self._nodes = nodes
        self.is_stopping = threading.Event()

    def figures(self) -> dict[str, float]:
        return {
            "memory of LiteFS, MB": self.litefs / 1e6,
            "memory of the lease process, MB": self.lease / 1e6,
            "disk space of a node, GB": self.disk / 1e9,
        }

    def run(self) -> None:
        while not self.is_stopping.wait(0.5):
            for node in self._nodes:
                with suppress(OSError, psutil.Error, AssertionError):
                    self._look_at(node)

    def _look_at(self, node: Node) -> None:
        self.disk = max(self.disk, sum(file.stat().st_blocks * 512 for file in node.data.rglob("*")))
        self.litefs = max([self.litefs, *(process.memory_info().rss for process in node.processes("litefs"))])
        self.lease = max([self.lease, *(process.memory_info().rss for process in node.processes("lease"))])


def _measure(size: float) -> dict[str, Any]:
    figures: dict[str, Any] = {"gb": size}

    def measure(what: str, work: Callable[[], object]) -> None:
        began = time.monotonic()
        work()
        figures[what] = time.monotonic() - began
        print(f"{size:g} GB, {what}: {figures[what]:.1f}, {peak.figures()}", file=sys.stderr, flush=True)

    with new_cluster() as cluster:
        directory, new = cluster.directory, cluster.nodes[-1]
        source, copy = directory / "source.sqlite3", directory / "copy.sqlite3"
        fill(source, size)
        peak = _Peak(cluster.nodes)
        peak.start()
        cluster.start("--migrate")
        new.stop()
        subprocess.run(["rm", "-r", new.data], check=True)
        primary = cluster.primary
        (replica,) = cluster.others(primary, new)
        measure("litefs_import, s", lambda: _command(primary, "litefs_import", "default", str(source), "--noinput"))
        source.unlink()
        position = primary.position()

        def start(node: Node) -> None:
            node.start()
            node.wait_for_line("app | ", timeout=TIMEOUT)

        def has_arrived() -> bool:
            return replica.position() == position

        measure("until a replica has it, s", lambda: replica.wait_for(has_arrived, "it arrives", timeout=TIMEOUT))
        measure("litefs_export, s", lambda: _command(replica, "litefs_export", "default", str(copy), "--noinput"))
        copy.unlink()
        measure("start of an empty node, s", lambda: start(new))
        replica.stop()
        measure("restart of a node, s", lambda: start(replica))
        peak.is_stopping.set()
        peak.join()
        return figures | peak.figures()


def fill(path: Path, size: float) -> None:
    """Create a database of this size in GB."""
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute("PRAGMA synchronous = OFF")
        database.execute("PRAGMA journal_mode = OFF")
        database.execute("CREATE TABLE large (id INTEGER PRIMARY KEY, content TEXT)")
        rows = "WITH RECURSIVE s (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 100000) SELECT i FROM s"
        while path.stat().st_size < size * 1e9:
            database.execute(f"INSERT INTO large (content) SELECT hex(randomblob(500)) FROM ({rows})")


def _command(node: Node, *arguments: str) -> None:
    process = node.popen([sys.executable, str(node.manage), *arguments], stdout=sys.stderr)  # stdout is for --json
    if process.wait(TIMEOUT):
        raise SystemExit(f"{arguments[0]} failed\n{node.output()}")
