"""What BACKUP costs a primary, how soon it has a transaction, and restores beside those of Litestream's own backup.

One machine runs the node, the writers and the S3 server, which gets the processor last. Without BACKUP means that the
backup process is suspended, so both sides use the same LiteFS.

- LITEFS_BENCH_SECONDS: length of each window of writes
- LITEFS_BENCH_TRANSACTIONS: number of transactions in the backups that are restored
- LITEFS_BENCH_BACKUP_GB: size of the database that they fill, and of a larger one that gets its first backup
"""

import math
import multiprocessing
import os
import random
import re
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median, quantiles
from typing import Any

import psutil

from litefs_django.backup.status_file import read
from litefs_django.backup.store import BackupStore, database_url
from tests.benchmarks.sizes import fill
from tests.support.cluster import Cluster
from tests.support.connections import create_tables, open_connection
from tests.support.machine import fuse_problem
from tests.support.node import DATABASE, Node
from tests.support.project.models import Author
from tests.system.programs.backup.litestream import litestream
from tests.system.programs.backup.object_storage import ObjectStorage, credentials

SECONDS = float(os.environ.get("LITEFS_BENCH_SECONDS", "30"))
TRANSACTIONS = int(os.environ.get("LITEFS_BENCH_TRANSACTIONS", "100000"))
RESTORED_GB, LARGE_GB = map(float, os.environ.get("LITEFS_BENCH_BACKUP_GB", "1,2").split(","))
ROUNDS = 5
WRITERS = 4
RESTORES = 3
RATE = 10  # writes per second, for the delay
WARM_UP = 2.0
TIMEOUT = 3600.0

WITHOUT = "without BACKUP"
LITESTREAM = "Litestream"


def run() -> list[dict[str, Any]]:
    if problem := fuse_problem():
        raise SystemExit(problem)
    os.environ.update(credentials())
    os.environ.pop("AWS_CA_BUNDLE", None)  # Litestream fails with it
    figures = []
    with tempfile.TemporaryDirectory(prefix="litefs-bench-") as name:
        directory = Path(name)
        with ObjectStorage(directory / "storage", runs_last=True) as storage:
            for measure in (_writes, _delays, _restores, _large):
                path = measure.__name__.strip("_")
                for figure in measure(directory / path, storage.url(path)):
                    print(figure, file=sys.stderr, flush=True)
                    figures.append(figure)
    return figures


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    """Return the head and one line for each figure."""
    lines = [["", "litefs_django", "beside", "", "ratio", "target"]]
    for row in figures:
        beside = ["", "", ""]
        if row["peer"]:
            beside = [f"{row['beside']:.4g}", row["peer"], f"{row['ours'] / row['beside']:.3f}"]
        lines.append([row["figure"], f"{row['ours']:.4g}", *beside, row["target"]])
    return lines


def _figure(figure: str, ours: float, peer: str = "", beside: float = 0.0, target: str = "") -> dict[str, Any]:
    return {"figure": figure, "ours": ours, "peer": peer, "beside": beside, "target": target}


@contextmanager
def _running(directory: Path, url: str | None) -> Iterator[Node]:
    """Run one node with this backup."""
    backup: dict[str, Any] = {"BACKUP": url} if url else {}
    with Cluster(directory, 1, election="static", tables=False, **backup) as cluster:
        yield cluster.primary
        cluster.primary.stop()


def _peak(process: psutil.Process) -> float:
    """Return the most memory that a process has had, in MB."""
    (kilobytes,) = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text())
    return int(kilobytes) / 1000


def _wait_until_stored(node: Node) -> None:
    position = node.position()
    assert position is not None

    def is_stored() -> bool:
        status = read(node.run_path).get(DATABASE)
        return status is not None and status.stored == position.txid

    node.wait_for(is_stored, "everything is stored", timeout=TIMEOUT)


def _writes(directory: Path, url: str) -> Iterator[dict[str, Any]]:
    """Writers that write as fast as they can, in turn with and without BACKUP."""
    with _running(directory, url) as node:
        with closing(open_connection(node)) as connection:
            create_tables(connection)
        _wait_until_stored(node)
        process = node.processes("backup")[0]
        sides: dict[bool, list[list[float]]] = {True: [], False: []}
        for number in range(ROUNDS):
            for has_backup in (True, False) if number % 2 else (False, True):
                if not has_backup:
                    process.suspend()
                sides[has_backup].append(_write_for_a_while(node))
                process.resume()
                _wait_until_stored(node)
        ratios = [len(ours) / len(other) for ours, other in zip(sides[True], sides[False], strict=True)]
        ours, without = ([each for window in sides[side] for each in window] for side in (True, False))
        per_second = len(without) / SECONDS / ROUNDS
        yield _figure("writes/s", per_second * median(ratios), WITHOUT, per_second, ">= 0.97")
        yield _figure("p50 of a write, ms", median(ours), WITHOUT, median(without), "<= 1.03")


def _write_for_a_while(node: Node) -> list[float]:
    """Return the latencies in ms of the writes of all writers, each in a fork of this process."""
    context = multiprocessing.get_context("fork")
    ready = context.Barrier(WRITERS)

    def write(sender: Connection) -> None:
        with closing(open_connection(node)) as connection:
            authors = Author.objects.using(connection.alias)
            authors.first()
            ready.wait(60)
            latencies, now = [], time.perf_counter()
            begin = now + WARM_UP
            while now < begin + SECONDS:
                authors.create(name=f"{os.getpid()}/{now}")
                last, now = now, time.perf_counter()
                if last >= begin:
                    latencies.append((now - last) * 1000)
            sender.send(latencies)

    found = []
    for _ in range(WRITERS):
        receiver, sender = context.Pipe(duplex=False)
        process = context.Process(target=write, args=(sender,), daemon=True)
        process.start()
        sender.close()
        found.append((process, receiver))
    latencies: list[float] = []
    for process, receiver in found:
        latencies += receiver.recv()
        process.join()
    return latencies


def _delays(directory: Path, url: str) -> Iterator[dict[str, Any]]:
    """The time from a commit until a file in the storage contains it."""
    with _running(directory, url) as node, closing(open_connection(node)) as connection:
        create_tables(connection)
        _wait_until_stored(node)
        commits: list[tuple[int, float]] = []
        with _watching(BackupStore(database_url(url, DATABASE))) as stored:
            end = time.monotonic() + 3 * SECONDS
            while time.monotonic() < end:
                Author.objects.using(connection.alias).create(name=str(time.monotonic_ns()))
                committed, position = time.monotonic(), node.position()
                assert position is not None
                commits.append((position.txid, committed))
                time.sleep(random.uniform(0, 2 / RATE))
            node.wait_for(lambda: stored and stored[-1][0] >= commits[-1][0], "everything is stored")
        delays = [next(at for last, at in stored if last >= txid) - committed for txid, committed in commits]
        cuts = quantiles(delays, n=100, method="inclusive")
        yield _figure("from commit to stored, p50, s", cuts[49], target="<= 1.5")
        yield _figure("from commit to stored, p99, s", cuts[98])
        yield _figure("from commit to stored, max, s", max(delays))


@contextmanager
def _watching(store: BackupStore) -> Iterator[list[tuple[int, float]]]:
    """Yield the last TXID in the storage and since when, for each new file."""
    stored: list[tuple[int, float]] = []
    has_ended = threading.Event()

    def watch() -> None:
        last = 0
        while not has_ended.wait(0.02):
            if files := store.files(0, 0, start=last + 1):
                last = files[-1].last
                stored.append((last, time.monotonic()))

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield stored
    finally:
        has_ended.set()
        thread.join()


def _restores(directory: Path, url: str) -> Iterator[dict[str, Any]]:
    """The same transactions on LiteFS with BACKUP and in a plain file with Litestream, and their restores."""
    plain, plain_url = directory / DATABASE, database_url(url, "plain")
    with _running(directory, url) as node:
        files = [node.mount / DATABASE, plain]
        for file in files:
            with closing(sqlite3.connect(file)) as database:
                database.execute("PRAGMA journal_mode = WAL")
                database.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT, content TEXT)")
                database.execute("CREATE INDEX t_name ON t (name)")
        with (directory / "litestream.log").open("wb") as log:
            replicating = psutil.Popen([litestream(), "replicate", plain, plain_url], stdout=log, stderr=log)
        try:
            _wait_until_stored(node)
            _write_rows(files)
            _wait_until_stored(node)
            ours, theirs = _peak(node.processes("backup")[0]), _peak(replicating)
        finally:
            replicating.terminate()  # it stores the last transactions
            replicating.wait()
        yield _figure(f"memory, MB, {RESTORED_GB:g} GB", ours, LITESTREAM, theirs, "<= 100 MB")
        own_url = database_url(url, DATABASE)
        stored = [
            sum(file.size for level in (*range(4), 9) for file in BackupStore(each).files(level))
            for each in (own_url, plain_url)
        ]
        yield _figure("size of the backup, MB", stored[0] / 1e6, LITESTREAM, stored[1] / 1e6)
        command = [sys.executable, str(node.manage), "litefs_restore", "default", "--output"]
        restores: dict[str, Callable[[Path], Sequence[object]]] = {
            "litefs_restore": lambda target: [*command, target],
            "litestream restore": lambda target: [litestream(), "restore", "-o", target, own_url],
            LITESTREAM: lambda target: [litestream(), "restore", "-o", target, plain_url],
        }
        node.stop()
        seconds: dict[str, list[float]] = {name: [] for name in restores}
        for _ in range(RESTORES):
            for name, command_for in restores.items():
                target = directory / "restored"
                began = time.monotonic()
                command_line = [str(each) for each in command_for(target)]
                process = node.popen(command_line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
                output, _ = process.communicate(timeout=TIMEOUT)
                if process.returncode:  # Litestream 0.5.10 cannot restore some of its own backups
                    print(f"{name} failed: {output[-2000:]}", file=sys.stderr)
                    seconds[name].append(math.nan)
                    continue
                seconds[name].append(time.monotonic() - began)
                _check_rows(target)
                target.unlink()
        own, same_backup, own_backup = (median(each) for each in seconds.values())
        yield _figure("litefs_restore, s", own, "litestream restore", same_backup, "<= 1")
        yield _figure("litefs_restore, s", own, "Litestream, of its own backup", own_backup)


def _write_rows(files: Sequence[Path]) -> None:
    """Run the same transactions in both databases. Each inserts one row."""
    with ExitStack() as stack:
        databases = [stack.enter_context(closing(sqlite3.connect(file, isolation_level=None))) for file in files]
        for database in databases:
            database.execute("PRAGMA synchronous = NORMAL")
            database.execute("PRAGMA busy_timeout = 60000")
        size = int(RESTORED_GB * 1e9 / TRANSACTIONS)
        for _ in range(TRANSACTIONS):
            row = (os.urandom(8).hex(), os.urandom(size // 2).hex())  # LZ4 halves it
            for database in databases:
                database.execute("INSERT INTO t (name, content) VALUES (?, ?)", row)


def _check_rows(path: Path) -> None:
    with closing(sqlite3.connect(path)) as database:
        found = database.execute("SELECT count(*), max(id) FROM t").fetchone()
        assert found == (TRANSACTIONS, TRANSACTIONS), found


def _large(directory: Path, url: str) -> Iterator[dict[str, Any]]:
    """The first backup of a large database, its test restore, and a few transactions after it."""
    source = directory.with_suffix(".sqlite3")
    fill(source, LARGE_GB)
    with _running(directory, None) as node:
        command = [sys.executable, str(node.manage), "litefs_import", "default", str(source), "--noinput"]
        if node.popen(command, stdout=subprocess.DEVNULL).wait(TIMEOUT):
            raise SystemExit(f"litefs_import failed\n{node.output()}")
    source.unlink()
    with _running(directory, url) as node:
        began = time.monotonic()
        _wait_until_stored(node)
        yield _figure(f"first backup, s, {LARGE_GB:g} GB", time.monotonic() - began)
        node.wait_for(lambda: read(node.run_path)[DATABASE].proved_at, "it has been restored as a test", TIMEOUT)
        with closing(sqlite3.connect(node.mount / DATABASE, isolation_level=None)) as database:
            end = time.monotonic() + SECONDS + WARM_UP
            while time.monotonic() < end:
                database.execute("INSERT INTO large (content) VALUES (hex(randomblob(500)))")
        _wait_until_stored(node)
        yield _figure(f"memory, MB, {LARGE_GB:g} GB", _peak(node.processes("backup")[0]), target="<= 100 MB")
