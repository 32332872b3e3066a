"""How long a form holds the writer lock, and what that allows, by default and with all pages in READS.

The site and its visitors are those of `site`. A *POST* is its form without the next page: all that the primary of three
real machines has to do. The sides take turns, and each ratio is the median of the rounds.

The *account* divides the time from one holder of the lock to the next one, on a single node. It comes from nodes of
their own, because the timers take time. For each step, it shows the holder's CPU time, its wait for a core, and the CPU
time of the worker's other threads, which mostly have the GIL meanwhile. The rest is LiteFS.

Arguments select parts. LITEFS_BENCH_ROUNDS and LITEFS_BENCH_SECONDS are the number of rounds and the length of a turn.
LITEFS_BENCH_SYNC_MS makes each sync take that long. LITEFS_BENCH_LAST_RELEASE adds the last release as a side.
"""

import os
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

from tests.benchmarks import site_sides
from tests.benchmarks.sides import RELEASE, new_cluster
from tests.benchmarks.site_sides import Side
from tests.benchmarks.site_visitors import VISITORS, SiteVisitor, Visit, take_turn
from tests.benchmarks.slow_syncs import slow_down_syncs
from tests.released import unpack

ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "7"))
SECONDS = float(os.environ.get("LITEFS_BENCH_SECONDS", "2"))
SYNC = float(os.environ.get("LITEFS_BENCH_SYNC_MS", "0")) / 1000
SELECTABLE_PARTS = ["account", "one_node", "three_nodes"]
# The keys of LITEFS on each side.
VERSIONS: dict[str, dict[str, Any]] = {"default": {}, "READS": {"READS": ["*"]}}
if RELEASE:
    VERSIONS[RELEASE] = {}
REFERENCE = "reference"

HELD = ["checks and BEGIN", "the view's statements", "commit lock", "checks before COMMIT", "COMMIT"]
# The confirmation overlaps the next holder's steps. The reads are the form's three queries before its transaction.
STEPS = ["hand-over", *HELD, "confirmation", "reads"]

Row = list[str]


def run(*parts: str) -> list[Row]:
    slow_down_syncs(SYNC)
    rows = [["", *VERSIONS, "goal"]]
    for name, measure in zip(SELECTABLE_PARTS, (_account, _one_node, _three_nodes), strict=True):
        if name in parts or not parts:
            with ExitStack() as stack:
                rows += measure(stack)
    return rows


def table(figures: list[Row]) -> list[Row]:
    return figures


def _start_versions(stack: ExitStack, count: int, **variables: str) -> dict[str, Side]:
    sides = {}
    for name, settings in VERSIONS.items():
        cluster = stack.enter_context(new_cluster(count, **settings, **site_sides.NODE_OPTIONS))
        for node in cluster.nodes:
            node.environment |= variables
            if name == RELEASE:
                node.install(unpack(RELEASE, cluster.directory / "released"))
        sides[name] = site_sides.start_nodes(cluster)
    return sides


def _turns(sides: dict[str, Side]) -> Iterator[tuple[str, Side]]:
    for side in sides.values():
        side.warm_up()
    for number in range(ROUNDS):
        yield from sides.items() if number % 2 else reversed(sides.items())
    for side in sides.values():
        side.check_rows()


def _account(stack: ExitStack) -> Iterator[Row]:
    sides = _start_versions(stack, 1, LITEFS_BENCH_TIMERS="1")
    samples: dict[tuple[str, int, str], list[Sequence[float]]] = defaultdict(list)
    for name, side in _turns(sides):
        (node,) = side.servers
        for visitors in (1, VISITORS):
            node.fetch("GET", "/account/")
            before = side.count_comments()
            take_turn(side.visitors[:visitors], SiteVisitor.post, SECONDS)
            posts = side.count_comments() - before
            sums = node.fetch("GET", "/account/").json
            sums["held"] = [sum(column) for column in zip(*(sums[step] for step in HELD), strict=True)]
            for step, seconds in sums.items():
                samples[name, visitors, step].append([1000 * each / posts for each in seconds])

    medians = {key: [median(column) for column in zip(*found, strict=True)] for key, found in samples.items()}
    for visitors in (1, VISITORS):
        yield [f"{visitors} visiting, ms", *["time (CPU, no core, others)"] * len(sides), ""]
        for step in [*STEPS, "held"]:
            yield [f"  {step}", *(_format_step(*medians[name, visitors, step]) for name in sides), ""]
    ratios = [medians[name, VISITORS, "held"][0] / medians[name, 1, "held"][0] for name in sides]
    yield ["the lock's hold, against that with one visitor", *(f"{each:.2f}" for each in ratios), "<= 1.4"]


def _format_step(wall: float, own: float, runnable: float, others: float) -> str:
    return f"{wall:5.2f} ({own:.2f}, {runnable:.2f}, {others:.2f})" if own else f"{wall:5.2f}"


def _one_node(stack: ExitStack) -> Iterator[Row]:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="litefs-bench-")))
    sides = {REFERENCE: site_sides.start_sqlite(stack, directory, servers=1), **_start_versions(stack, 1)}
    yield ["POSTs on one node, against one plain worker", *_compare(sides, SiteVisitor.post, VISITORS), ">= 0.7"]


def _three_nodes(stack: ExitStack) -> Iterator[Row]:
    sides = {REFERENCE: site_sides.start_bare(stack), **_start_versions(stack, 3)}
    yield ["forms on three nodes, against bare LiteFS", *_compare(sides, SiteVisitor.send_form, VISITORS), ">= 0.8"]
    yield ["one visitor's write, against bare LiteFS (time)", *_compare(sides, SiteVisitor.write, 1), "<= 1.7"]


def _compare(sides: dict[str, Side], visit: Visit, visitors: int) -> Iterator[str]:
    """Yield each version's ratio: of the time for one visitor, and otherwise of the rate."""
    samples = defaultdict(list)
    for name, side in _turns(sides):
        turn = take_turn(side.visitors[:visitors], visit, SECONDS)
        samples[name].append(1000 * turn.mean_seconds if visitors == 1 else turn.per_second)
    reference = samples[REFERENCE]
    for name in VERSIONS:
        ratio = median(value / other for value, other in zip(samples[name], reference, strict=True))
        yield f"{ratio:.2f} ({median(samples[name]):.1f} against {median(reference):.1f})"
