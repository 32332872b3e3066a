"""How long nobody can write when the primary changes.

Writers on three nodes write all the time, each at whichever node lets it. What counts is the longest time without an
acknowledged write around each event, in seconds; each event comes when all of them write. `one waits` is the longest
time for which a single one had none acknowledged: SQLite holds a statement that was under way on the mount of a LiteFS
that is killed, for up to ten seconds. `missing` are rows that were acknowledged, and that no node has
afterwards: what a primary that dies has not sent yet. LITEFS_BENCH_ROUNDS and LITEFS_BENCH_ASYNCHRONOUS_ROUNDS say how
often each event happens.

The side with readers has eight visitors on the standby, whose pages each read for 0.2 s. Arguments select events, such
as `lose_node change`.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from statistics import median
from typing import Any

from litefs_django._litefs.peers.control import ask
from tests.benchmarks.sides import running
from tests.released import LAST
from tests.support.cluster import Cluster
from tests.support.node import Node
from tests.support.readers import Readers
from tests.support.visitor import Visitor
from tests.support.writers import Writers

ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "100"))
ASYNCHRONOUS_ROUNDS = int(os.environ.get("LITEFS_BENCH_ASYNCHRONOUS_ROUNDS", ROUNDS))
TURN = 5  # rounds
WRITERS = 3
COUNTED = ("acknowledged", "unknown", "missing")
RAFT, ASYNCHRONOUS = "Raft", "Raft, SYNCHRONOUS_MODE off"
READERS = "Raft, with readers"
# Of the slowest round with readers, in seconds.
TARGETS_WITH_READERS = {"whole node lost": {"max": 4.0}, "planned change": {"max": 1.5}, "clean stop": {"max": 1.5}}

Side = tuple[str, dict[str, Any], int]  # its name, the options of its cluster, and the number of rounds
Event = Callable[[Node, Sequence[Node]], None]


def kill_litefs(primary: Node, others: Sequence[Node]) -> None:
    primary.litefs_process().kill()


def lose_node(primary: Node, others: Sequence[Node]) -> None:
    primary.kill("all")


def change(primary: Node, others: Sequence[Node]) -> None:
    ask(primary.run_path, "promote", timeout=30, node=(primary.standby_names() or [others[0].name])[0])


def stop(primary: Node, others: Sequence[Node]) -> None:
    assert primary.stop() == 0, primary.output()


def lose_standby(primary: Node, others: Sequence[Node]) -> None:
    _standby(primary, others).kill("all")


def pause_standby(primary: Node, others: Sequence[Node]) -> None:
    """Its connections stay open, as after a power failure."""
    standby = _standby(primary, others)
    with standby.paused("all"):
        primary.wait_for(lambda: standby.name not in primary.standby_names(), "the standby is replaced")


def _standby(primary: Node, others: Sequence[Node]) -> Node:
    return {node.name: node for node in others}[primary.standby_names()[0]]


# Targets of p50, p95 and the slowest, in seconds.
EVENTS: list[tuple[str, Event, dict[str, float]]] = [
    ("kill -9 of LiteFS", kill_litefs, {"p50": 0.5, "p95": 1.0, "max": 3.0}),
    ("whole node lost", lose_node, {"p50": 3.0, "p95": 5.0}),
    ("planned change", change, {"p95": 0.3}),
    ("clean stop", stop, {"p95": 0.3}),
    ("standby killed", lose_standby, {}),
    ("standby paused", pause_standby, {}),
]


SELECTABLE_PARTS = [event.__name__ for _, event, _ in EVENTS]


def run(*parts: str) -> list[dict[str, Any]]:
    """One line for each event and side."""
    figures = []
    for name, event, targets in EVENTS:
        if parts and event.__name__ not in parts:
            continue
        sides: list[Side] = [(RAFT, {}, ROUNDS), (f"Raft, version {LAST}", {"release": LAST}, ROUNDS)]
        if name in TARGETS_WITH_READERS:
            sides.append((READERS, {"server": "gunicorn"}, ROUNDS))
        if event not in (lose_standby, pause_standby):
            sides.append((ASYNCHRONOUS, {"SYNCHRONOUS_MODE": False}, ASYNCHRONOUS_ROUNDS))
        for side, turns in _take_turns(sides, event).items():
            wanted = TARGETS_WITH_READERS.get(name, {}) if side == READERS else targets
            figures.append({"event": name, "side": side, **_total(turns), "targets": wanted})
    return figures


def _take_turns(sides: Sequence[Side], event: Event) -> dict[str, list[dict[str, Any]]]:
    """Measure a few rounds of each side in turn, because the speed of a shared machine changes within minutes."""
    turns: dict[str, list[dict[str, Any]]] = {}
    for done in range(0, max(rounds for _, _, rounds in sides), TURN):
        for side, options, rounds in sides:
            if done < rounds:
                turns.setdefault(side, []).append(_measure(options, event, min(TURN, rounds - done)))
    return turns


def _total(turns: Sequence[dict[str, Any]]) -> dict[str, Any]:
    pauses = sorted(pause for turn in turns for pause in turn["pauses"])
    return {
        "rounds": len(pauses),
        "p50": median(pauses),
        "p95": pauses[math.ceil(len(pauses) * 95 / 100) - 1],
        "max": pauses[-1],
        "one_waits": max(turn["one_waits"] for turn in turns),
        **{key: sum(turn[key] for turn in turns) for key in COUNTED},
    }


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    """The head and one line for each event and side, a target in brackets."""
    lines = [["event", "elected by", "rounds", "p50 s", "p95 s", "max s", "one waits s", *COUNTED]]
    for row in figures:
        seconds = (
            f"{row[key]:.3f}" + (f" ({row['targets'][key]:g})" if key in row["targets"] else "")
            for key in ("p50", "p95", "max")
        )
        counts = (str(row[key]) for key in COUNTED)
        lines.append([row["event"], row["side"], str(row["rounds"]), *seconds, f"{row['one_waits']:.3f}", *counts])
    return lines


def _measure(options: dict[str, Any], event: Event, rounds: int) -> dict[str, Any]:
    with running(**options) as cluster:
        nodes = cluster.nodes
        # A loop over fewer rows would end its query at once.
        for number in range(4) if cluster.primary.server else ():
            assert Visitor(f"rows{number}").tag(cluster.primary).status == 200
        with Writers(cluster.directory / "writers", nodes, WRITERS) as writers:
            pauses = [_round(cluster, writers, event) for _ in range(rounds)]
            writers.wait_until_all_write()
        cluster.wait_equal()
        return {"pauses": pauses, "one_waits": writers.longest_wait(), **_counts(nodes, writers)}


def _round(cluster: Cluster, writers: Writers, event: Event) -> float:
    writers.wait_until_all_write()
    cluster.wait_for(lambda: all(node.is_voting() for node in cluster.nodes), "all nodes vote")
    primary = cluster.wait_settled()
    others = cluster.others(primary)
    with Readers([_standby(primary, others)], 8, (0.19, 0.21)) if primary.server else nullcontext():
        begin = time.monotonic()
        event(primary, others)
        writers.wait_for_more(20)
    pause = writers.longest_pause(begin, time.monotonic())
    cluster.start()
    return pause


def _counts(nodes: Sequence[Node], writers: Writers) -> dict[str, int]:
    done = {write.name for write in writers.done()}
    there = {name for (name,) in nodes[0].query("SELECT name FROM cluster_author")}
    unknown = sum(write.outcome == "unknown" for write in writers.writes())
    return {"acknowledged": len(done), "unknown": unknown, "missing": len(done - there)}
