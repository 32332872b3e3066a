"""A deployed site, beside the last release and a plain site: Caddy, gunicorn and a SQLite file with WAL.

Run it as root, after `tox run -e deploy --notest`: .tox/deploy/bin/python -m tests.benchmarks deployed

Each version of litefs_deploy sets up three machines with one worker each. All six stay on. The plain site runs on one
of them, with the same code and programs. All sites have `CONN_MAX_AGE = None`. `wrk` (Debian's package) sends requests
through 12 connections with TLS. The sides take turns, and a ratio is the median of the turns' ratios. `hop` and `reads`
need only this version's machines.

- A page reads 20 rows. A write inserts a row, and then reads the last one.
- A form is a logged-in POST with `atomic()`, a redirect, and the next page.
- The CPU time of a request is that of all three machines. So it includes replication, and what idle nodes use.
- `hop` counts only the primary's machine, for a page that it receives directly and through a replica. If visitors use
  all nodes alike, two of three pages are forwarded. "now" is the rate at which that machine then uses one core.
- `reads` deploys `READS = ["*"]`, and counts only the machine that gets the page. "now" is the rate at which each of
  the three machines uses one core.
- The idle CPU time is that of one machine in a second. "launcher" is the process that starts gunicorn.

Arguments select parts. LITEFS_BENCH_TURNS is the number of each side's turns.
"""

import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, redirect_stdout
from functools import partial
from statistics import median
from typing import Any

from tests.benchmarks.deployed_cpu import KINDS, cpu_ms
from tests.benchmarks.deployed_sites import FORM, PAGE, STATIC, WRITE, Sample, Site, divide
from tests.released import LAST

TURNS = int(os.environ.get("LITEFS_BENCH_TURNS", "7"))
DEPLOYS = 3
SECONDS = 2
IDLE_SECONDS = 3
NOW = "now"
SELECTABLE_PARTS = ["pages", "hop", "writes", "idle", "deploys", "reads"]
# The request, and where it is sent.
PAGES = [(PAGE, "primary"), (PAGE, "replica"), (STATIC, "primary")]
WRITES = [(name, where) for name in (WRITE, FORM) for where in ("primary", "replica")]

Row = dict[str, Any]


def run(*parts: str) -> list[Row]:
    if os.geteuid() or shutil.which("wrk") is None:
        raise SystemExit("This benchmark needs root, and Debian's package wrk.")
    selected = set(parts or SELECTABLE_PARTS)
    with ExitStack() as stack, redirect_stdout(sys.stderr):
        sites = {NOW: Site(stack)}
        sites[NOW].start_plain_site()
        if selected - {"hop", "reads"}:
            sites[LAST] = Site(stack, LAST)
        measurements = {
            "pages": measure_requests(sites, PAGES),
            "hop": measure_hop(sites[NOW]),
            "writes": measure_requests(sites, WRITES),
            "idle": measure_idle(sites),
            "deploys": measure_deploys(sites),
            "reads": measure_reads(sites[NOW]),  # last, because it changes the settings
        }
        return [row for part, measuring in measurements.items() if part in selected for row in measuring]


def table(figures: list[Row]) -> list[list[str]]:
    lines = [["figure", "side", "value", "now / side", "range", "target", "CPU ms", *KINDS]]
    for row in figures:
        cells = [row["figure"], row["side"], f"{row['value']:.4g}"]
        ratios = row["ratios"]
        if row["side"] == NOW:
            cells += ["", "", row["target"]]
        else:
            cells += [f"{median(ratios):.2f}", f"{min(ratios):.2f}-{max(ratios):.2f}", row["target"]]
        times = [row["cpu"][kind] for kind in KINDS]
        lines.append(cells + [f"{ms:.2f}" if ms else "" for ms in (sum(times), *times)])
    return lines


def measure_requests(sites: dict[str, Site], requests: list[tuple[str, str]]) -> Iterator[Row]:
    for name, where in requests:
        sides = {side: partial(site.load, name, where, SECONDS) for side, site in sites.items()}
        sides["plain"] = partial(sites[NOW].load, name, "plain", SECONDS)
        _take_turns(sides, 1)  # warms up
        yield from _rows(f"{name}s a second, {where}", _take_turns(sides, TURNS))
    for site in sites.values():
        assert site.find_primary() == site.primary, "The primary has changed."


def measure_hop(site: Site) -> Iterator[Row]:
    samples = _pages_per_core(site, {"primary": "primary", "replica": "primary", "plain": "plain"})
    pairs = zip(samples["primary"], samples["replica"], strict=True)
    mixed = [Sample(3 / (1 / direct.value + 2 / forwarded.value), {}) for direct, forwarded in pairs]
    yield from _rows("pages for a core of the primary", {NOW: mixed, **samples}, plain="at least 0.9")


def measure_reads(site: Site) -> Iterator[Row]:
    site.deploy_reads()
    samples = _pages_per_core(site, {"primary": "primary", "replica": "replica", "plain": "plain"})
    pairs = zip(samples["primary"], samples["replica"], strict=True)
    together = [Sample(primary.value + 2 * replica.value, {}) for primary, replica in pairs]
    yield from _rows("READS: pages for a core of each node", {NOW: together, **samples}, plain="at least 2.7")


def _pages_per_core(site: Site, counted: Mapping[str, str]) -> dict[str, list[Sample]]:
    """Return the pages for a second of CPU time. `counted` has the machine that counts, by where the page is sent."""

    def load(where: str) -> Sample:
        cpu = site.load(PAGE, where, SECONDS, only=counted[where]).cpu
        return Sample(1000 / sum(cpu.values()), cpu)

    sides = {where: partial(load, where) for where in counted}
    _take_turns(sides, 1)  # warms up
    samples = _take_turns(sides, TURNS)
    assert site.find_primary() == site.primary, "The primary has changed."
    return samples


def measure_idle(sites: dict[str, Site]) -> Iterator[Row]:
    samples: dict[str, list[Sample]] = {side: [] for side in sites}
    for _ in range(TURNS):
        before = {side: cpu_ms(site.machines) for side, site in sites.items()}
        began = time.monotonic()
        time.sleep(IDLE_SECONDS)
        for side, site in sites.items():
            machine_seconds = len(site.machines.running) * (time.monotonic() - began)
            used = divide(cpu_ms(site.machines) - before[side], machine_seconds)
            samples[side].append(Sample(sum(used.values()) / 10, used))
    yield from _rows("idle, % of a core", samples, now="at most 5")


def measure_deploys(sites: dict[str, Site]) -> Iterator[Row]:
    yield from _rows("first deploy, seconds", {side: [site.first_deploy] for side, site in sites.items()})
    samples = _take_turns({side: site.deploy for side, site in sites.items()}, DEPLOYS)
    yield from _rows("deploy of a line, seconds", samples)


def _take_turns(sides: Mapping[str, Callable[[], Sample]], turns: int) -> dict[str, list[Sample]]:
    samples: dict[str, list[Sample]] = {side: [] for side in sides}
    order = list(sides)
    for _ in range(turns):
        for side in order:
            samples[side].append(sides[side]())
        order.reverse()
    return samples


def _rows(figure: str, samples: dict[str, list[Sample]], **targets: str) -> Iterator[Row]:
    """`targets` are by side."""
    for side, turns in samples.items():
        yield {
            "figure": figure,
            "side": side,
            "value": median(turn.value for turn in turns),
            "ratios": [now.value / turn.value for now, turn in zip(samples[NOW], turns, strict=True)],
            "target": targets.get(side, ""),
            "cpu": {kind: median(turn.cpu.get(kind, 0) for turn in turns) for kind in KINDS},
        }
