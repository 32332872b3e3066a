"""One ordinary site on plain SQLite, bare LiteFS, three nodes and PostgreSQL: the manual's table of performance.

It needs root, and Debian's package postgresql. TMPDIR must be on a disk. That page describes the sides. In each round,
each side has a turn for each row, and another side begins. A turn's first fifth does not count. The time for one
visitor is the mean of half a turn, so that it includes the primary and the replicas alike.

In a failover, all processes of the primary are killed, and across the link its packets are dropped, too. From then on,
a new write reaches one of the other nodes every 0.1 s. The pause ends with the first one that is acknowledged.

LITEFS_BENCH_ROUNDS, LITEFS_BENCH_SECONDS and LITEFS_BENCH_FAILOVERS are the number of rounds, the length of a turn, and
the number of failovers of each cluster. LITEFS_BENCH_SYNC_MS is the time of a sync: 2 as on a rented disk, or 0 for
this machine's own.
"""

import os
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from importlib.metadata import version
from itertools import cycle
from pathlib import Path
from statistics import median
from typing import Any
from uuid import uuid4

import psutil

from tests.benchmarks import site_sides
from tests.benchmarks.postgresql import installed_version, running_servers
from tests.benchmarks.sides import machine, new_cluster
from tests.benchmarks.site_sides import NODE_OPTIONS, Side
from tests.benchmarks.site_visitors import QUERIES, SiteVisitor, Visit, take_turn
from tests.benchmarks.slow_syncs import measure_sync, slow_down_syncs
from tests.faults.actions import without_power
from tests.faults.rounds import RENEWAL_INTERVAL
from tests.support.cluster import Cluster
from tests.support.machine import wait_until
from tests.support.network import Network, network_problem
from tests.support.node import Node

ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "3"))
SECONDS = float(os.environ.get("LITEFS_BENCH_SECONDS", "2.5"))
FAILOVERS = int(os.environ.get("LITEFS_BENCH_FAILOVERS", "3"))
SYNC = float(os.environ.get("LITEFS_BENCH_SYNC_MS", "2")) / 1000
ROUND_TRIP = 0.0005  # seconds

SQLITE = "Plain SQLite"
BARE = "Bare LiteFS"
NODES = "Three nodes, default"
READING_NODES = "Three nodes, `READS`"
POSTGRESQL = "PostgreSQL"
LINKED_NODES = "Three nodes, default, 0.5 ms apart"
LINKED_POSTGRESQL = "PostgreSQL, 0.5 ms apart"
COLUMNS = (SQLITE, BARE, NODES, READING_NODES, POSTGRESQL, LINKED_NODES, LINKED_POSTGRESQL)
WITHOUT_PAUSE = {SQLITE: "no failover"} | dict.fromkeys((BARE, POSTGRESQL, LINKED_POSTGRESQL), "not measured")

# The labels of the time for one visitor and of the rate for several, and the visit.
VISITS: list[tuple[str, str, Visit]] = [
    (f"A page with {QUERIES} queries, ms", "Pages per second", SiteVisitor.read_page),
    ("A logged-in form, ms", "Forms per second", SiteVisitor.send_form),
    ("A write through any node, ms", "Writes per second", SiteVisitor.write),
]
MEMORY = "Memory in all, MB"
PAUSE = "Pause in writes at a failover"

Samples = dict[str, dict[str, list[float]]]  # by row and column


def run() -> dict[str, Any]:
    if problem := network_problem():
        raise SystemExit(f"This benchmark needs a simulated network, but {problem}.")
    if installed_version() is None:
        raise SystemExit("PostgreSQL is missing. Install Debian's package postgresql.")
    own_sync = measure_sync()
    slow_down_syncs(SYNC)
    syncs = {"own_sync": own_sync, "sync": measure_sync()}
    with ExitStack() as stack:
        _log("Starting the sides")
        clusters = {
            NODES: stack.enter_context(new_cluster(**NODE_OPTIONS)),
            READING_NODES: stack.enter_context(new_cluster(READS=["*"], **NODE_OPTIONS)),
            LINKED_NODES: stack.enter_context(new_cluster(network=True, **NODE_OPTIONS)),
        }
        clusters[LINKED_NODES].start_services()
        network = clusters[LINKED_NODES].network
        sides = _start_sides(stack, clusters, network)
        _log("Warming up")
        for side in sides.values():
            side.warm_up()
        site_sides.adjust_round_trip(network, ROUND_TRIP)

        figures = _measure_rounds(sides, network)
        figures["idle_cores"] = _idle_cores([sides[name] for name in clusters])
        figures["pauses"] = _measure_failovers(sides, clusters)
        _log("Counting the rows")
        for cluster in clusters.values():
            cluster.wait_equal()
        figures["writes"] = sum(side.check_rows() for side in sides.values())
    _log("Done")
    versions = {"postgresql": installed_version(), "psycopg": version("psycopg"), "gunicorn": version("gunicorn")}
    return figures | syncs | versions


def _log(step: str) -> None:
    print(time.strftime("%X"), step, file=sys.stderr)


def _start_sides(stack: ExitStack, clusters: dict[str, Cluster], network: Network) -> dict[str, Side]:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="litefs-bench-")))
    near = stack.enter_context(running_servers(standbys=1))
    far = stack.enter_context(running_servers(standbys=1, network=network))
    return {
        SQLITE: site_sides.start_sqlite(stack, directory),
        BARE: site_sides.start_bare(stack),
        POSTGRESQL: site_sides.start_postgresql(stack, directory, near),
        LINKED_POSTGRESQL: site_sides.start_postgresql(stack, directory, far, network),
        **{name: site_sides.start_nodes(cluster) for name, cluster in clusters.items()},
    }


def _measure_rounds(sides: dict[str, Side], network: Network) -> dict[str, Any]:
    rows: Samples = defaultdict(lambda: defaultdict(list))
    switch_cores: dict[str, list[float]] = defaultdict(list)
    switch = [psutil.Process(network.pid)]
    round_trips = []
    for number in range(ROUNDS):
        _log(f"Round {number + 1} of {ROUNDS}")
        round_trips.append(site_sides.measure_round_trip(network))
        first = number % len(COLUMNS)
        order = [*COLUMNS[first:], *COLUMNS[:first]]
        for time_label, rate_label, visit in VISITS:
            for name in order:
                turn = take_turn(sides[name].visitors[:1], visit, SECONDS / 2)
                rows[time_label][name].append(1000 * turn.mean_seconds)
            for name in order:
                cpu_before = _cpu_seconds(switch)
                rows[rate_label][name].append(take_turn(sides[name].visitors, visit, SECONDS).per_second)
                switch_cores[name].append((_cpu_seconds(switch) - cpu_before) / SECONDS)
        for name in order:
            rows[MEMORY][name].append(sides[name].megabytes())
    return {"rows": rows, "round_trips": round_trips, "switch_cores": switch_cores}


def _cpu_seconds(processes: Iterable[psutil.Process]) -> float:
    total = 0.0
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total += times.user + times.system
    return total


def _idle_cores(sides: Sequence[Side]) -> float:
    """Return the cores that these sides use during the turns of the others."""
    processes = [process for side in sides for process in side.processes()]
    before = _cpu_seconds(processes)
    time.sleep(2 * SECONDS)
    return (_cpu_seconds(processes) - before) / (2 * SECONDS)


def _measure_failovers(sides: dict[str, Side], clusters: dict[str, Cluster]) -> dict[str, list[float]]:
    pauses: dict[str, list[float]] = {name: [] for name in clusters}
    for number in range(FAILOVERS):
        _log(f"Failover {number + 1} of {FAILOVERS}")
        # The pause depends on the age of the lease, so the failures cover the time between two renewals evenly.
        since_renewal = RENEWAL_INTERVAL * (number + 0.5) / FAILOVERS
        for name, cluster in clusters.items():
            pauses[name].append(_fail_over(sides[name], cluster, since_renewal))
    return pauses


def _fail_over(side: Side, cluster: Cluster, since_renewal: float) -> float:
    """Kill the primary, and start it again later. Return the seconds until another node has acknowledged a write."""
    cluster.wait_voting()
    primary = cluster.wait_settled()
    survivors = cycle(cluster.others(primary))
    acknowledged: list[float] = []

    def write(node: Node) -> None:
        token = uuid4().hex
        if side.visitors[0].try_to_write(node, token):
            acknowledged.append(time.monotonic())
        else:
            side.unacknowledged.append(token)

    deadline = primary.lease_deadline()
    wait_until(lambda: primary.lease_deadline() > deadline, "the lease is renewed")
    time.sleep(since_renewal)
    assert side.visitors[0].try_to_write(primary, uuid4().hex)  # it must survive

    writes: list[Future[None]] = []
    with ThreadPoolExecutor(100) as pool, ExitStack() as failure:
        failed = time.monotonic()
        if cluster.network.hosts:
            failure.enter_context(without_power(cluster, primary))
        else:
            primary.kill("all")
        while not acknowledged:
            assert time.monotonic() < failed + 60, f"No node has taken over.\n{cluster.output()}"
            writes.append(pool.submit(write, next(survivors)))
            time.sleep(0.1)
    for each in writes:
        each.result()
    site_sides.start_stopped_nodes(cluster)
    return min(acknowledged) - failed


def report(figures: dict[str, Any]) -> str:
    """Return the table and its conditions, as Markdown for the manual."""
    lines = [["", *COLUMNS], ["---"] * (1 + len(COLUMNS))]
    for label in (*(visit[0] for visit in VISITS), *(visit[1] for visit in VISITS), MEMORY):
        samples = figures["rows"][label]
        cells = [_cell(samples[name], None if name == SQLITE else samples[SQLITE]) for name in COLUMNS]
        lines.append([label, *cells])
    pauses = {name: f"{median(each):.1f} s ({max(each):.1f} s)" for name, each in figures["pauses"].items()}
    lines.append([PAUSE, *((WITHOUT_PAUSE | pauses)[name] for name in COLUMNS)])
    return "\n".join([*(f"| {' | '.join(line)} |" for line in lines), "", *_conditions(figures)])


def _rounded(samples: Sequence[float]) -> str:
    value = median(samples)
    return f"{value:.1f}" if value < 20 else f"{value:,.0f}"


def _cell(samples: Sequence[float], reference: Sequence[float] | None) -> str:
    """Return the median, the largest deviation from it, and the quotient of the medians as they are printed."""
    deviation = max(abs(sample / median(samples) - 1) for sample in samples)
    cell = f"{_rounded(samples)} ±{deviation:.0%}"
    if reference is None:
        return cell
    value, plain = (float(_rounded(each).replace(",", "")) for each in (samples, reference))
    return f"{cell} ({value / plain:.2f})"


def _conditions(figures: dict[str, Any]) -> list[str]:
    found = machine()
    trips = [1000 * seconds for seconds in figures["round_trips"]]
    switch = {name: max(cores) for name, cores in figures["switch_cores"].items()}
    failovers = len(figures["pauses"][NODES])
    return [
        f"Each figure is the median of {len(trips)} rounds, with the largest deviation of a round, and in brackets "
        "the ratio to plain SQLite.",
        f"The pause is the median of {failovers} failovers, and in brackets the longest.",
        f"All {figures['writes']:,} acknowledged writes were in the databases afterwards.",
        "",
        f"- **Machine:** {found['machine']}.",
        f"- **Disk:** a sync took {1000 * figures['sync']:.1f} ms without load, for all sides. The disk itself needs "
        f"{1000 * figures['own_sync']:.1f} ms.",
        f"- **Versions:** Python {found['python']}, Django {found['django']}, gunicorn {figures['gunicorn']}, "
        f"SQLite {found['sqlite']}, LiteFS {found['litefs']},",
        f"  PostgreSQL {figures['postgresql']}, psycopg {figures['psycopg']}.",
        f"- **Link:** a round trip took {median(trips):.2f} ms ({min(trips):.2f} to {max(trips):.2f}) without load. "
        "Simulating it took up to",
        f"  {switch[LINKED_NODES]:.0%} of a core for the nodes, and {switch[LINKED_POSTGRESQL]:.0%} for PostgreSQL.",
        f"- **Other load:** the nine nodes used {figures['idle_cores']:.0%} of a core between their turns.",
    ]
