"""The responses that visitors get when the primary's machine fails, and whether they are true.

Three nodes run the workers of a deploy, with default settings. On each, eight visitors write about once a second, with
a single statement or in atomic(), and a third of the time in a GET request. Eight request pages that each read for
0.2 s. Each write first calls a mock service, as a payment would. The failed machine returns once writes through both
others succeed, so it cannot hide what they lack.

The table counts the requests through those two survivors, from the failure until all three nodes work again. `Wrong`
counts the findings in all requests: a write that is saved twice or calls the service twice, and a false "saved" or
"not saved". Each finding and each failed request is printed, and the round's logs are kept in `build`.

Arguments select interfaces and failures, such as `asgi cut_off`. `paused` runs only if it is named. These change the
cluster: `last_release`, `two_databases`, and `asynchronous`, which shows that the program finds lost writes.
LITEFS_BENCH_ROUNDS is the number of failures of each kind, and LITEFS_BENCH_VISITORS replaces the eight.
"""

import os
import random
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from tests.benchmarks.sides import machine, running
from tests.faults import actions
from tests.released import LAST
from tests.support.cluster import Cluster
from tests.support.disks import disk_problem
from tests.support.endpoint import Endpoint
from tests.support.network import network_problem
from tests.support.node import Node
from tests.support.readers import Page, Readers
from tests.support.traffic import Step, Traffic
from tests.support.visitor import Outcome, Visit, now

ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "20"))
WRITERS = READERS = int(os.environ.get("LITEFS_BENCH_VISITORS", "8"))  # on each node
READS = ("autocommit", "iterator")  # on the primary, a page in atomic() would keep the writer lock
PAUSE = 1.5  # seconds at most between two writes of a visitor
WAITED = 1.0  # seconds after which a write counts as having waited
DISK = 1000  # megabytes
SECOND = "second.sqlite3"
LOGS = Path("build")
# As in deploy/templates/gunicorn.conf.py-tpl.
SERVER_OPTIONS = [f"--workers={min(os.cpu_count() or 1, 4)}", "--threads=16"]

Failure = Callable[[Cluster, Node], AbstractContextManager[None]]


@contextmanager
def kill(cluster: Cluster, node: Node) -> Iterator[None]:
    node.kill_remaining()
    yield


@contextmanager
def cut_power(cluster: Cluster, node: Node) -> Iterator[None]:
    actions.cut_power(cluster, [node], random.Random())
    yield
    actions.boot(cluster, node)


@contextmanager
def cut_off(cluster: Cluster, node: Node) -> Iterator[None]:
    cluster.network.isolate(cluster.host(node))
    yield
    cluster.network.heal()


def pause(cluster: Cluster, node: Node) -> AbstractContextManager[None]:
    return node.paused("all")


INTERFACES = ("wsgi", "asgi")
FAILURES: dict[str, Failure] = {"killed": kill, "power_cut": cut_power, "cut_off": cut_off, "paused": pause}
VARIANTS: dict[str, dict[str, Any]] = {
    "last_release": {"release": LAST},
    "two_databases": {"django": {"SECOND_DATABASE": True, "ROOT_URLCONF": "tests.benchmarks.losses_urls"}},
    "asynchronous": {"SYNCHRONOUS_MODE": False},
}
SELECTABLE_PARTS = [*INTERFACES, *FAILURES, *VARIANTS]

COLUMNS = {
    "failures": "Failures",
    "writes": "Writes",
    "waited": f"Waited over {WAITED:g} s",
    "acknowledged": "Saved",
    "refused": '"Not saved"',
    "unknown": '"May or may not"',
    "errors": "Other errors",
    "pages": "Pages",
    "failed_pages": "Failed pages",
    "doubled": "Doubled calls",
    "wrong": "Wrong",
}


class Writers(Traffic):
    """Visitors who write at random moments."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__([*cluster.nodes] * WRITERS)
        self.service = cluster.directory / f"calls-of-{self.name}"

    def _repeat(self, endpoint: Endpoint, steps: Sequence[Step]) -> None:
        visitor = self.new_visitor()
        while not self.stopping.wait(random.uniform(0, PAUSE)):
            write = random.choice([visitor.tag, visitor.write, partial(visitor.write, method="GET")])(endpoint)
            self.visits.append(write)
            if write.outcome is Outcome.UNKNOWN:
                # It may still be applied, after a later write of this visitor.
                visitor = self.new_visitor()


def run(*parts: str) -> list[dict[str, Any]]:
    """One line for each interface and failure."""
    if problem := network_problem() or disk_problem():
        raise SystemExit(problem)
    options = {key: value for part in parts for key, value in VARIANTS.get(part, {}).items()}
    if "last_release" not in parts:
        options["READS"] = []
    figures = []
    for interface in _selected(INTERFACES, parts) or INTERFACES:
        with running(server=interface, server_options=SERVER_OPTIONS, network=True, disks=DISK, **options) as cluster:
            for failure in _selected(FAILURES, parts) or ["killed", "power_cut", "cut_off"]:
                figures.append(_measure(cluster, interface, failure))
                print(_line(_cells(figures[-1])), file=sys.stderr)  # in case a later part fails
    return figures


def _selected(names: Collection[str], parts: Collection[str]) -> list[str]:
    return [name for name in names if name in parts]


def _measure(cluster: Cluster, interface: str, failure: str) -> dict[str, Any]:
    total = Counter[str]()
    longest = 0.0
    for number in range(1, ROUNDS + 1):
        name = f"{interface}-{failure}-{number}"
        began = now()
        with _keeping_logs(cluster, name) as bad:
            counts, wait = _play(cluster, FAILURES[failure], bad)
            shown = ", ".join(f"{key} {count}" for key, count in counts.items() if count and key != "failures")
            print(f"{name} ({now() - began:.0f} s): {shown}, longest wait {wait:.1f} s", file=sys.stderr)
        total.update(counts)
        longest = max(longest, wait)
    return {"interface": interface, "failure": failure, **total, "longest_wait_s": longest}


@contextmanager
def _keeping_logs(cluster: Cluster, name: str) -> Iterator[list[str]]:
    """Yield a list for bad responses. If it gets any, or the block fails, keep what the nodes have logged meanwhile."""
    sizes = {node.log: node.log.stat().st_size for node in cluster.nodes}
    bad: list[str] = []
    clocks = f"{time.strftime('%X')} in the logs is {now():.2f} here"
    try:
        yield bad
    except Exception as error:
        bad.append(f"the round has failed: {str(error)[:200]}")
        raise
    finally:
        if bad:
            LOGS.mkdir(exist_ok=True)
            directory = Path(tempfile.mkdtemp(prefix=f"losses-{name}-", dir=LOGS))
            for log, size in sizes.items():
                (directory / log.name).write_bytes(log.read_bytes()[size:])
            (directory / "responses.txt").write_text("".join(f"{line}\n" for line in [*bad, clocks]))
            print(*(f"   {line}" for line in [*bad, f"logs in {directory}; {clocks}"]), sep="\n", file=sys.stderr)


def _play(cluster: Cluster, failure: Failure, bad: list[str]) -> tuple[dict[str, int], float]:
    """Let the primary fail once. Return the counts and the longest wait of a write, and add bad responses to `bad`."""
    with Readers(cluster.nodes, READERS, kinds=READS) as readers, Writers(cluster) as writers:
        cluster.wait_voting()
        primary = cluster.wait_settled()
        survivors = cluster.others(primary)
        with writers.disturbed() as failed:
            with failure(cluster, primary):
                writers.wait_for_writes(survivors)
            cluster.start()
    writes = [write for write in writers.writes() if write.asked != primary.name and write.ended > failed]
    pages = [page for page in readers.pages if page.node != primary.name and page.ended > failed]
    wrong = [*writers.findings(cluster), *_find_wrong_in_second(cluster, writers)]
    bad += wrong
    bad += [str(write) for write in writes if not write.claims_saved]
    bad += [str(page) for page in pages if page.status != 200]
    if bad:
        bad.append(f"{primary.name} failed at {failed:.2f}")
    doubled = sum(count > 1 for count in writers.calls().values())
    counts = {**_count(writes, pages), "wrong": len(wrong), "doubled": doubled}
    return counts, max(write.ended - write.began for write in writes)


def _count(writes: Sequence[Visit], pages: Sequence[Page]) -> dict[str, int]:
    outcomes = Counter(write.outcome for write in writes)
    unknown = sum(write.status == 504 for write in writes)
    return {
        "failures": 1,
        "writes": len(writes),
        "waited": sum(write.ended - write.began > WAITED for write in writes),
        "acknowledged": outcomes[Outcome.ACKNOWLEDGED],
        "refused": outcomes[Outcome.REFUSED],
        "unknown": unknown,
        "errors": outcomes[Outcome.UNKNOWN] + outcomes[Outcome.UNSENT] - unknown,
        "pages": len(pages),
        "failed_pages": sum(page.status != 200 for page in pages),
    }


def _find_wrong_in_second(cluster: Cluster, writers: Writers) -> Iterator[str]:
    if not cluster.nodes[0].django.get("SECOND_DATABASE"):
        return
    cluster.wait_equal(SECOND)
    rows = Counter(cluster.nodes[0].tags(SECOND))
    for write in writers.writes():
        is_expected = write.kind == "tag" and write.outcome is Outcome.ACKNOWLEDGED
        if rows[write.name] > 1 or (is_expected and not rows[write.name]):
            yield f"{rows[write.name]} times in {SECOND}: {write}"


def report(figures: list[dict[str, Any]]) -> str:
    """Return the table for the manual, in Markdown."""
    head = ["Primary", "Workers", *COLUMNS.values(), "Longest wait"]
    lines = [head, ["---"] * len(head), *map(_cells, figures)]
    return "\n".join([*map(_line, lines), "", ", ".join(f"{name} {value}" for name, value in machine().items())])


def _cells(row: dict[str, Any]) -> list[str]:
    counts = [f"{row[key]:,}" for key in COLUMNS]
    return [row["failure"].replace("_", " "), row["interface"].upper(), *counts, f"{row['longest_wait_s']:.1f} s"]


def _line(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cells)} |"
