"""The cost of SYNCHRONOUS_MODE for writers on the primary, beside the same without it.

Two clusters of three nodes, one with the mode, take turns. The other one is idle. Each writer is a process that creates
rows as fast as it can. With `report`, a transaction reads on the standby meanwhile, for about 20 s, so that its LiteFS
applies nothing.

`more` is the median difference of the p50 between windows side by side, and `ratio` that of the throughput.
LITEFS_BENCH_ROUNDS sets the number of reports. Each side has two windows of each kind per report.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext
from functools import partial
from statistics import median
from typing import Any

from django.core.signals import request_started
from django.db import transaction

from tests.benchmarks.sides import OURS, connect, running
from tests.benchmarks.writers import ALIAS, Crowd, Result, create, summarize, throughput_ratio, window
from tests.support.node import Node
from tests.support.project.models import Author

ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "4"))
WINDOW = 2.0
CROWDS = [Crowd(1), Crowd(16)]

MAXIMUM_MORE_MS = 3.0
MINIMUM_THROUGHPUT_RATIO = 0.9

Windows = list[list[Result]]


def _measure(primary: Node, crowd: Crowd) -> list[Result]:
    """Let the crowd write for a window."""
    primary.wait_for(primary.has_standby, "another node receives each write")
    results = window(partial(connect, primary, OURS, ALIAS), create, crowd, WINDOW)
    if not primary.has_standby():
        print("The primary wrote alone in a window, without waiting for another node.", file=sys.stderr)
    return results


def run() -> list[dict[str, Any]]:
    """One row for each crowd, without and with the report."""
    request_started.send(None)  # only servers keep SQLite's read lock
    with ExitStack() as stack:
        # On a busy machine, the report takes longer than the default allows.
        sides = [
            stack.enter_context(running(SYNCHRONOUS_MODE=mode, MAX_REPLICATION_WAIT=120)) for mode in (False, True)
        ]
        windows: dict[tuple[bool, Crowd], tuple[Windows, Windows]] = {
            (has_report, crowd): ([], []) for has_report in (False, True) for crowd in CROWDS
        }
        for _ in range(ROUNDS):
            for has_report in (False, True):
                with _reading([sides[0].replica, sides[1].standby]) if has_report else nullcontext():
                    for crowd in CROWDS:
                        for index in (0, 1, 1, 0):
                            windows[has_report, crowd][index].append(_measure(sides[index].primary, crowd))
                            if not has_report:
                                sides[index].wait_equal()
                for side in sides:
                    side.wait_equal()
    return [_compare(crowd, has_report, *pair) for (has_report, crowd), pair in windows.items()]


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    """The head and two lines for each row, a target in brackets."""
    lines = [["writers", "report", "SYNCHRONOUS_MODE", "p50 ms", "p99 ms", "max ms", "writes/s", "more ms", "ratio"]]
    for row in figures:
        compared = (
            f"{row[key]:.2f}" + (f" ({row['targets'][key]})" if key in row["targets"] else "")
            for key in ("more_ms", "throughput_ratio")
        )
        for mode, last in (("False", ["", ""]), ("True", list(compared))):
            side = row[mode]
            cells = [*(f"{side[key]:.1f}" for key in ("p50_ms", "p99_ms", "max_ms")), f"{side['writes_per_s']:.0f}"]
            lines.append([row["writers"], "yes" if row["report"] else "no", mode, *cells, *last])
    return lines


def _compare(crowd: Crowd, has_report: bool, without: Windows, synchronous: Windows) -> dict[str, Any]:
    is_alone = crowd.processes == 1
    return {
        "writers": str(crowd),
        "report": has_report,
        "False": summarize(without, WINDOW),
        "True": summarize(synchronous, WINDOW),
        "more_ms": median(_p50(after) - _p50(before) for before, after in zip(without, synchronous, strict=True)),
        "throughput_ratio": median(map(throughput_ratio, synchronous, without)),
        "targets": {"more_ms": MAXIMUM_MORE_MS} if is_alone else {"throughput_ratio": MINIMUM_THROUGHPUT_RATIO},
    }


def _p50(results: list[Result]) -> float:
    return median(latency for writer in results for latency in writer.latencies)


@contextmanager
def _reading(nodes: Sequence[Node]) -> Iterator[None]:
    """Read in one transaction on each of these nodes."""
    context = multiprocessing.get_context("fork")
    ready, end = context.Barrier(len(nodes) + 1), context.Event()

    def read(node: Node) -> None:
        with closing(connect(node, OURS, ALIAS)), transaction.atomic(using=ALIAS):
            count = Author.objects.using(ALIAS).count()
            ready.wait(60)
            while not end.wait(0.1):
                assert Author.objects.using(ALIAS).count() == count

    readers = [context.Process(target=read, args=(node,), daemon=True) for node in nodes]
    for reader in readers:
        reader.start()
    ready.wait(60)
    yield
    end.set()
    for reader in readers:
        reader.join()
        assert reader.exitcode == 0, "the report failed"
