"""A site with many uploads adopts a shared directory, and runs on it: the table of sizes in the manual.

Each size gets three nodes with a backup in a directory. Its files have 100 kB on average, and cannot be compressed.
During each step, a visitor saves a row five times a second, and the table has the longest time without a saved one.
During the daily snapshot, the same holds for a small file.
TMPDIR needs ten times the size.

LITEFS_BENCH_FILES has the numbers of files. The part "small" copies files of 1 kB, beside the last release.
"""

import os
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from random import Random

from litefs_django.directories.database import NAME
from tests.benchmarks.sides import new_cluster
from tests.released import LAST, unpack
from tests.support.backups import backup_status
from tests.support.cluster import Cluster
from tests.support.node import Node
from tests.support.visitor import Visitor

COUNTS = [int(each) for each in os.environ.get("LITEFS_BENCH_FILES", "5000,50000").split(",")]
SELECTABLE_PARTS = ["small", "sizes"]
MEAN_SIZE = 100_000  # bytes
SMALL_FILES = 3000
TIMEOUT = 3600  # seconds for one step

Figures = dict[str, dict[str, str]]  # by column and row


def run(*parts: str) -> Figures:
    figures = {}
    if "small" in parts or not parts:
        seconds = {release: _copy_small_files(release) for release in (LAST, "")}
        ratio = f"{seconds[LAST]:.1f} s against {seconds['']:.1f} s: {seconds[LAST] / seconds['']:.0f} times (10)"
        figures[f"{SMALL_FILES:,} files of 1 kB"] = {f"first copy, {LAST} against this version": ratio}
    if "sizes" in parts or not parts:
        figures |= {f"{count:,} files, {count * MEAN_SIZE / 1e9:g} GB": _measure(count) for count in COUNTS}
    return figures


def table(figures: Figures) -> list[list[str]]:
    rows = dict.fromkeys(row for column in figures.values() for row in column)
    return [["", *figures], *([row, *(column.get(row, "") for column in figures.values())] for row in rows)]


def _fill(directory: Path, count: int, mean_size: int) -> None:
    random = Random(count)
    for number in range(count):
        path = directory / f"{number % 100}/{number}.jpg"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(int(random.expovariate(1 / mean_size))))


def _seconds(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def _copy_small_files(release: str) -> float:
    """Return the seconds that the files add to a start."""
    with new_cluster(1, server="wsgi", shares_media=True) as cluster:
        (node,) = cluster.nodes
        if release:
            node.install(unpack(release, cluster.directory / "released"))
        cluster.start()
        node.stop()
        _fill(node.media, SMALL_FILES, 1000)
        with_files = _seconds(lambda: _start(node))
        assert len(list(node.media.glob("*/*"))) == SMALL_FILES
        node.stop()
        return with_files - _seconds(lambda: _start(node))


def _start(node: Node) -> None:
    node.start("--migrate")
    node.wait_for(lambda: _is_ready(node), "it is ready", timeout=TIMEOUT)


def _is_ready(node: Node) -> bool:
    with suppress(OSError):
        return node.fetch("GET", "/litefs/readiness").status == 200
    return False


class _Steps:
    def __init__(self) -> None:
        self.figures: dict[str, str] = {}

    def record(self, name: str, value: str) -> None:
        self.figures[name] = value
        print(time.strftime("%X"), name, value, file=sys.stderr)

    @contextmanager
    def timed(self, name: str, writer: Node | None = None) -> Iterator[None]:
        """`writer` is the node through which rows are saved meanwhile."""
        has_ended = threading.Event()
        began = time.monotonic()
        with ThreadPoolExecutor(1) as pool:
            saving = writer and pool.submit(_save_rows, writer, has_ended)
            try:
                yield
            finally:
                seconds = time.monotonic() - began
                has_ended.set()
        self.record(name, f"{seconds:.1f} s" + (f" (rows: {saving.result():.1f} s)" if saving else ""))


def _save_rows(node: Node, has_ended: threading.Event) -> float:
    """Return the longest time without a saved row."""
    times = [time.monotonic()]
    is_last = False
    while not is_last:
        is_last = has_ended.wait(0.2)
        if Visitor().write(node).status == 200:
            times.append(time.monotonic())
    return max(later - earlier for earlier, later in pairwise([*times, time.monotonic()]))


def _measure(count: int) -> dict[str, str]:
    steps = _Steps()
    with (
        tempfile.TemporaryDirectory(prefix="litefs-bench-") as backup,
        new_cluster(server="wsgi", shares_media=True, BACKUP=f"file://{backup}") as cluster,
    ):
        cluster.start()
        _adopt(cluster, count, steps)
        primary = cluster.wait_settled()
        replica, other = cluster.replicas

        with steps.timed("Restart of a replica", primary):
            other.stop()
            _start(other)
        other.stop()
        shutil.rmtree(other.data / "dbs")
        with steps.timed("Start of a node without data", primary):
            _start(other)
            _wait_equal(cluster)
        with steps.timed("Listing and stat() of all files on a replica", primary):
            assert sum(path.is_file() for path in other.media.rglob("*")) == count
        for kind in ("directories", "litefs"):
            steps.record(f"Most memory of the process {kind}", f"{max(_peak(it, kind) for it in cluster.nodes):.0f} MB")
        _store_snapshot(primary, Path(backup), steps)
        with steps.timed("Restore from the backup into a file", primary):
            restored = cluster.directory / "restored"
            assert replica.run_command("litefs_restore", NAME, f"--output={restored}", timeout=TIMEOUT).returncode == 0
        restored.unlink()

        cluster.wait_voting()
        primary = cluster.wait_settled()
        with steps.timed("Failover, until a file is saved", cluster.replica):
            survivor = cluster.replica
            primary.kill("all")
            (survivor.media / "new").write_text("after the failover")
    return steps.figures


def _adopt(cluster: Cluster, count: int, steps: _Steps) -> None:
    """The node with the files restarts, so it is a replica."""
    primary, owner = cluster.primary, cluster.replica
    owner.stop()
    _fill(owner.media, count, MEAN_SIZE)
    with steps.timed("First copy, until all nodes have it", primary):
        owner.start("--migrate")
        owner.wait_for(lambda: owner.found("moved the originals"), "the files are copied", timeout=TIMEOUT)
        _wait_equal(cluster)
    owner.stop()
    _empty(owner.data / "originals")  # to save disk space
    _start(owner)
    cluster.wait_for(lambda: all(map(_is_ready, cluster.nodes)), "all are ready", timeout=TIMEOUT)
    primary = cluster.wait_settled()
    steps.record("Disk space of a node just after that", _size(primary.data))
    position = primary.position(NAME)
    assert position is not None
    with steps.timed("Further time until the backup has it", primary):
        primary.wait_for(lambda: backup_status(primary, NAME).stored == position.txid, "it is stored", timeout=TIMEOUT)


def _empty(directory: Path) -> None:
    for path in directory.iterdir():
        shutil.rmtree(path)


def _store_snapshot(primary: Node, backup: Path, steps: _Steps) -> None:
    """A missing snapshot causes the same work as the daily one."""

    def snapshots() -> list[Path]:
        return [path for path in backup.rglob("ltx/9/*.ltx") if NAME in path.parts]

    for path in snapshots():
        path.unlink()
    primary.wait_for(lambda: primary.found("A new one follows") or primary.found("A snapshot follows"), "", timeout=60)
    longest = 0.0
    with steps.timed("Daily snapshot for the backup", primary):
        while not snapshots():
            longest = max(longest, _seconds(lambda: (primary.media / "new").write_text("during the snapshot")))
            time.sleep(0.2)
    steps.record("Longest saving of a file during that", f"{longest:.1f} s")
    steps.record("Size of the snapshot", f"{sum(path.stat().st_size for path in snapshots()) / 1e9:.2f} GB")


def _wait_equal(cluster: Cluster) -> None:
    def are_equal() -> bool:
        positions = {node.position(NAME) for node in cluster.nodes}
        return len(positions) == 1 and None not in positions

    cluster.wait_for(are_equal, "all nodes have the files", timeout=TIMEOUT)


def _peak(node: Node, kind: str) -> float:
    (process,) = node.processes(kind)
    return int(Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024 / 1e6


def _size(directory: Path) -> str:
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # LiteFS deletes its old files
            total += path.stat().st_size
    return f"{total / 1e9:.2f} GB"
