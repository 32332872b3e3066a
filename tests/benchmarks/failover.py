"""The pause that visitors see when the primary changes or the standby fails, beside the last release.

Three nodes on hosts of their own run the worker of a deploy, with default settings. Every 50 ms, a new visitor requests
a page and another one writes, through the nodes that do not fail. So a request that hangs delays no later one.

- `pages` and `writes` are the longest time without a success, as the median and the maximum of all rounds.
- `all served` is the time from the event until the last request that has waited has its response.
- `failed` counts the pages and the writes without a success. A write that a dead primary may have begun gets a 504.

`power_cut` also prints the account of the pause: when each of its parts has ended. The events have random times
between two renewals of the lease. LITEFS_BENCH_ROUNDS says how often each one happens. Arguments select events, such as
`power_cut server_hangs`. With `readers`, eight visitors on the standby request pages that each read for 0.2 s.
"""

import os
import random
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from itertools import pairwise
from statistics import median
from typing import Any, NamedTuple

from litefs_django.cluster.peers.control import ask
from litefs_django.ipc.node_file import name_digest
from litefs_django.system.threads import run_in_thread
from tests.benchmarks.arrivals import Arrivals
from tests.benchmarks.sides import OURS, running
from tests.faults import actions
from tests.released import LAST
from tests.support.cluster import Cluster
from tests.support.disks import disk_problem
from tests.support.network import network_problem
from tests.support.node import Node
from tests.support.readers import Readers
from tests.support.visitor import Outcome, Visit, now

ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "20"))
TURN = 5  # rounds on one cluster
RATE = 20  # pages a second, and as many writes
CALM = 2.0  # seconds of visits before an event, and up to 1.5 s more
DISK = 200  # megabytes
SERVER_OPTIONS = ["--workers=1", "--threads=16"]

Fault = Callable[[Cluster, Node], AbstractContextManager[None]]


@contextmanager
def power_cut(cluster: Cluster, node: Node) -> Iterator[None]:
    cutting = run_in_thread(partial(actions.cut_power, cluster, [node], random.Random()))
    yield
    cutting.result()
    actions.boot(cluster, node)


def server_hangs(cluster: Cluster, node: Node) -> AbstractContextManager[None]:
    return node.paused("application")


@contextmanager
def litefs_dies(cluster: Cluster, node: Node) -> Iterator[None]:
    node.litefs_process().kill()
    yield


@contextmanager
def promotion(cluster: Cluster, node: Node) -> Iterator[None]:
    ask(node.run_path, "promote", timeout=30, node=node.standby_names()[0])
    yield


@contextmanager
def stop(cluster: Cluster, node: Node) -> Iterator[None]:
    assert node.stop() == 0, node.output()
    yield


@contextmanager
def kill(cluster: Cluster, node: Node) -> Iterator[None]:
    node.kill("all")
    yield


class Event(NamedTuple):
    """`goal` is the seconds of the median pause, and of the longest."""

    fault: Fault
    hits_standby: bool = False
    goal: str = ""
    turn: int = TURN


EVENTS = {
    "power_cut": Event(power_cut, goal="1.5 (2.2)"),
    # A node that has handed over for this reason would wait a minute before it does so again.
    "server_hangs": Event(server_hangs, goal="6", turn=2),
    "litefs_dies": Event(litefs_dies),
    "promotion": Event(promotion),
    "stop": Event(stop),
    "standby_killed": Event(kill, hits_standby=True),
    "standby_power_cut": Event(power_cut, hits_standby=True),
}
SELECTABLE_PARTS = [*EVENTS, "readers", "without_last_release"]


def run(*parts: str) -> list[dict[str, Any]]:
    """One line for each event and side. The sides take turns, because the speed of a shared machine changes."""
    if problem := network_problem() or disk_problem():
        raise SystemExit(problem)
    sides = [OURS] if "without_last_release" in parts else [OURS, LAST]
    figures = []
    for name in [name for name in EVENTS if name in parts] or EVENTS:
        event = EVENTS[name]
        rounds: dict[str, list[dict[str, Any]]] = {side: [] for side in sides}
        for done in range(0, ROUNDS, event.turn):
            for side in sides:
                rounds[side] += _measure(side, event, min(event.turn, ROUNDS - done), "readers" in parts)
        figures += [{"event": name, "side": side, "goal": event.goal, "rounds": rounds[side]} for side in sides]
    return figures


def _measure(side: str, event: Event, count: int, has_readers: bool) -> list[dict[str, Any]]:
    options: dict[str, Any] = {"READS": ["/page/*"] if has_readers else []} if side == OURS else {"release": side}
    with running(server="wsgi", server_options=SERVER_OPTIONS, network=True, disks=DISK, **options) as cluster:
        return [_play(cluster, event, has_readers, has_account=side == OURS) for _ in range(count)]


def _play(cluster: Cluster, event: Event, has_readers: bool, *, has_account: bool) -> dict[str, Any]:
    cluster.wait_voting()
    primary = cluster.wait_settled()
    standby = cluster.standby
    node = standby if event.hits_standby else primary
    survivors = cluster.others(node)
    readers = Readers([standby], 8, (0.19, 0.21)) if has_readers and not event.hits_standby else nullcontext()
    account = {}
    with Arrivals(survivors, RATE) as arrivals, readers:
        time.sleep(CALM + random.uniform(0, 1.5))
        began = now()
        with event.fault(cluster, node):
            if has_account and event.fault is power_cut and not event.hits_standby:
                account = _watch_failover(primary, standby, began)
            arrivals.wait_until_served()
            ended = now()
    cluster.start()
    cluster.wait_equal()
    visits = [visit for visit in arrivals.visits if visit.ended > began - 1 and visit.began < ended]
    pages = [visit for visit in visits if not visit.kind]
    writes = [visit for visit in visits if visit.kind]
    if account:
        account["the first page has its response"] = _first_after(pages, began + account[_GRANTED]) - began
        account["the first write is saved on two disks"] = _first_after(writes, began + account[_GRANTED]) - began
    saved = set(cluster.primary.tags())
    found = {
        "pages": _longest_pause(pages),
        "writes": _longest_pause(writes),
        "all_served": max((visit.ended - began for visit in visits if _has_waited(visit)), default=0.0),
        "failed_pages": sum(visit.outcome is not Outcome.ACKNOWLEDGED for visit in pages),
        "failed_writes": sum(visit.outcome is not Outcome.ACKNOWLEDGED for visit in writes),
        "lost": sum(visit.claims_saved and visit.name not in saved for visit in arrivals.visits),
    }
    print({key: round(value, 2) for key, value in (found | account).items()}, file=sys.stderr)
    return {**found, "account": account}


_GRANTED = "the standby has applied its spool, and has the lease"


def _watch_failover(primary: Node, standby: Node, began: float) -> dict[str, float]:
    """Return the seconds from the failure until the end of each part of the failover."""
    ends = {"the old primary's deadline is over": primary.lease_deadline() - began}
    parts: dict[str, Callable[[], bool]] = {
        "Raft has a new leader": lambda: standby.lease_status()["leader"] not in (None, primary.name),
        "the lease has expired on the others": lambda: standby.node_file.holder() != name_digest(primary.name),
        _GRANTED: standby.node_file.has_valid_lease,
        "its LiteFS is the primary": standby.is_primary,
    }
    for number, (part, has_ended) in enumerate(parts.items()):
        while not has_ended():
            # Only the first check costs the node any time.
            time.sleep(0.002 if number else 0.02)
        ends[part] = now() - began
    return ends


def _has_waited(visit: Visit) -> bool:
    return visit.outcome is Outcome.ACKNOWLEDGED and visit.ended - visit.began > 0.1


def _successes(visits: Sequence[Visit]) -> list[float]:
    return sorted(visit.ended for visit in visits if visit.outcome is Outcome.ACKNOWLEDGED)


def _first_after(visits: Sequence[Visit], since: float) -> float:
    return next(ended for ended in _successes(visits) if ended > since)


def _longest_pause(visits: Sequence[Visit]) -> float:
    return max(after - before for before, after in pairwise(_successes(visits)))


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    """One line for each event and side, and then the account."""
    lines = [["event", "side", "rounds", "pages, s", "writes, s", "goal", "all served, s", "failed", "lost"]]
    for row in figures:
        rounds = row["rounds"]
        pages, writes, served = (_spread([each[key] for each in rounds]) for key in ("pages", "writes", "all_served"))
        failed = ", ".join(f"{sum(each[f'failed_{kind}'] for each in rounds)} {kind}" for kind in ("pages", "writes"))
        lost = str(sum(each["lost"] for each in rounds))
        lines.append([row["event"], row["side"], str(len(rounds)), pages, writes, row["goal"], served, failed, lost])
    for row in figures:
        for part in row["rounds"][0]["account"]:
            lines.append([part, "", "", _spread([each["account"][part] for each in row["rounds"]]), *[""] * 5])
    return lines


def _spread(seconds: Sequence[float]) -> str:
    return f"{median(seconds):.2f} ({max(seconds):.2f})"
