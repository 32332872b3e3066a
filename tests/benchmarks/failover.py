"""How long nobody can write when the primary changes: elected by the nodes themselves, and beside it through Consul.

Writers on three nodes write all the time, each at whichever node lets it. What counts is the longest time without an
acknowledged write around each event, in seconds; each event comes when all of them write. `one waits` is the longest
time for which a single one had none acknowledged: SQLite holds a statement that was under way on the mount of a LiteFS
that is killed, for up to ten seconds. `missing` are rows that were acknowledged, and that no node has
afterwards: what a primary that dies has not sent yet. LITEFS_BENCH_ROUNDS and LITEFS_BENCH_CONSUL_ROUNDS say how often
each event happens.
"""

from __future__ import annotations

import math
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import psutil

from litefs_django._litefs.peers.control import ask
from tests.cluster.connections import create_tables
from tests.cluster.consul import consul
from tests.cluster.run.conftest import running_consul
from tests.cluster.run.connections import connection_to
from tests.cluster.run.nodes import SupervisedNode, elected_nodes, raft_nodes, wait_equal
from tests.cluster.run.writing import Writers
from tests.machine import fuse_problem, litefs

ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "100"))
CONSUL_ROUNDS = int(os.environ.get("LITEFS_BENCH_CONSUL_ROUNDS", "3"))
TURN = 5  # rounds
WRITERS = 3
COUNTED = ("acknowledged", "unknown", "missing")
RAFT, ASYNCHRONOUS, CONSUL = "Raft", "Raft, SYNCHRONOUS_MODE off", "Consul"

Side = tuple[str, Callable[[Path], Any], int]  # its name, its nodes, and the number of rounds
Event = Callable[[SupervisedNode, Sequence[SupervisedNode]], None]


def kill_litefs(primary: SupervisedNode, others: Sequence[SupervisedNode]) -> None:
    primary.litefs_process().kill()


def lose_node(primary: SupervisedNode, others: Sequence[SupervisedNode]) -> None:
    primary.kill_all()


def change(primary: SupervisedNode, others: Sequence[SupervisedNode]) -> None:
    ask(primary.run_path, "promote", timeout=30, node=others[0].name)


def stop(primary: SupervisedNode, others: Sequence[SupervisedNode]) -> None:
    assert primary.stop() == 0, primary.output()


def lose_standby(primary: SupervisedNode, others: Sequence[SupervisedNode]) -> None:
    _standby(primary, others).kill_all()


def pause_standby(primary: SupervisedNode, others: Sequence[SupervisedNode]) -> None:
    """Its connections stay open, as after a power failure."""
    standby = _standby(primary, others)
    processes = [psutil.Process(standby.pid), *standby.children()]
    for process in processes:
        process.suspend()
    primary.wait_for(lambda: primary.standby_name() != standby.name, "the standby is replaced")
    for process in reversed(processes):
        process.resume()


def _standby(primary: SupervisedNode, others: Sequence[SupervisedNode]) -> SupervisedNode:
    return {node.name: node for node in others}[primary.standby_name()]


# Targets of p50, p95 and the slowest, in seconds.
EVENTS: list[tuple[str, Event, dict[str, float]]] = [
    ("kill -9 of LiteFS", kill_litefs, {"p50": 0.5, "p95": 1.0, "max": 3.0}),
    ("whole node lost", lose_node, {"p50": 3.0, "p95": 5.0}),
    ("planned change", change, {"p95": 0.3}),
    ("clean stop", stop, {"p95": 0.3}),
    ("standby killed", lose_standby, {}),
    ("standby paused", pause_standby, {}),
]


def run() -> list[dict[str, Any]]:
    """One line for each event and side."""
    if problem := fuse_problem():
        raise SystemExit(problem)
    figures = []
    for name, event, targets in EVENTS:
        sides: list[Side] = [(RAFT, _raft_nodes, ROUNDS)]
        if event not in (lose_standby, pause_standby):
            sides += [
                (ASYNCHRONOUS, partial(_raft_nodes, SYNCHRONOUS_MODE=False), ROUNDS),
                (CONSUL, _consul_nodes, CONSUL_ROUNDS),
            ]
        for side, turns in _take_turns(sides, event).items():
            figures.append({"event": name, "side": side, **_total(turns), "targets": {} if side == CONSUL else targets})
    return figures


def _take_turns(sides: Sequence[Side], event: Event) -> dict[str, list[dict[str, Any]]]:
    """Measure a few rounds of each side in turn, because the speed of a shared machine changes within minutes."""
    turns: dict[str, list[dict[str, Any]]] = {}
    for done in range(0, max(rounds for _, _, rounds in sides), TURN):
        for side, nodes_of, rounds in sides:
            if done < rounds:
                turns.setdefault(side, []).append(_measure(nodes_of, event, min(TURN, rounds - done)))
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


@contextmanager
def _raft_nodes(directory: Path, **options: Any) -> Iterator[list[SupervisedNode]]:
    yield raft_nodes(3, directory, litefs(), **options)


@contextmanager
def _consul_nodes(directory: Path) -> Iterator[list[SupervisedNode]]:
    with running_consul(directory, consul()) as lease:
        yield elected_nodes(3, directory, litefs(), lease)


def _measure(nodes_of: Callable[[Path], Any], event: Event, rounds: int) -> dict[str, Any]:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="litefs-bench-")))
        nodes = [stack.enter_context(node) for node in stack.enter_context(nodes_of(directory))]
        for node in nodes:
            node.start()
        for node in nodes:
            node.wait_for_line("app | ")
        primary = next(node for node in nodes if node.detector.primary_name() is None)
        with closing(connection_to(primary)) as connection:
            create_tables(connection)
        with Writers(directory / "writers", nodes, WRITERS) as writers:
            pauses = [_round(nodes, writers, event) for _ in range(rounds)]
            writers.wait_until_all_write()
        wait_equal(nodes)
        return {"pauses": pauses, "one_waits": writers.longest_wait(), **_counts(nodes, writers)}


def _round(nodes: Sequence[SupervisedNode], writers: Writers, event: Event) -> float:
    writers.wait_until_all_write()
    _wait_settled(nodes)
    primary = next(node for node in nodes if node.is_primary())
    begin = time.monotonic()
    event(primary, [node for node in nodes if node is not primary])
    writers.wait_for_more(20)
    pause = writers.longest_pause(begin, time.monotonic())
    for node in nodes:
        if node.process is not None and node.process.poll() is not None:
            node.start_and_wait()
    return pause


def _wait_settled(nodes: Sequence[SupervisedNode]) -> None:
    """One is the primary, the others follow it, and one of them can take over."""

    def are_settled() -> bool:
        primaries = [node for node in nodes if node.is_primary()]
        return (
            len(primaries) == 1
            and primaries[0].has_standby()
            and all(node.litefs["LEADER_ELECTION"] != "raft" or node.node_file.is_voting() for node in nodes)
            and all(node is primaries[0] or node.follows(primaries[0]) for node in nodes)
        )

    nodes[0].wait_for(are_settled, "one primary, which the others follow")


def _counts(nodes: Sequence[SupervisedNode], writers: Writers) -> dict[str, int]:
    done = {write.name for write in writers.done()}
    with closing(connection_to(nodes[0])) as connection, connection.cursor() as cursor:
        cursor.execute("SELECT name FROM cluster_author")
        there = {name for (name,) in cursor.fetchall()}
    unknown = sum(write.outcome == "unknown" for write in writers.writes())
    return {"acknowledged": len(done), "unknown": unknown, "missing": len(done - there)}
