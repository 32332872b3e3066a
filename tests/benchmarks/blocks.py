"""The sides for the `atomic()` blocks of `deployed`: two processes with eight threads each, on local nodes."""

from __future__ import annotations

import tempfile
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from tests.benchmarks.commits import FIXED, POSTGRESQL, Side, start_cluster
from tests.benchmarks.deployed_cpu import process_ms
from tests.benchmarks.deployed_sites import Sample, divide
from tests.benchmarks.postgresql import postgresql
from tests.released import LAST, unpack
from tests.support.machine import ROOT
from tests.support.node import Node


def start_sides(stack: ExitStack, name_of_this_version: str) -> dict[str, Callable[[], Sample]]:
    released = unpack(LAST, Path(stack.enter_context(tempfile.TemporaryDirectory())))
    clusters = {
        name_of_this_version: start_cluster(stack, 3),
        LAST: start_cluster(stack, 3, code=released),
        FIXED: start_cluster(stack, 3, election="static"),
    }
    sides = {}
    for name, cluster in clusters.items():
        sides[name] = _prepare(Side(stack, cluster.primary, released if name == LAST else ROOT), list(cluster.nodes))
    server = stack.enter_context(postgresql(standbys=2))
    if server is not None:
        sides[POSTGRESQL] = _prepare(Side(stack, clusters[FIXED].primary, **server), [])
    return sides


def _prepare(side: Side, nodes: list[Node]) -> Callable[[], Sample]:
    side.prepare()
    pids = {
        "worker": side.pids,
        "LiteFS": [node.litefs_process().pid for node in nodes],
        "lease": [process.pid for node in nodes for process in node.processes("lease")],
        "supervisor": [node.pid for node in nodes],
    }
    return partial(_write, side, pids)


def _write(side: Side, pids: dict[str, list[int]]) -> Sample:
    before = _cpu_ms(pids)
    rate, durations, errors = side.write("atomic", "2x8")
    assert not errors
    return Sample(rate, divide(_cpu_ms(pids) - before, len(durations)))


def _cpu_ms(pids: dict[str, list[int]]) -> Counter[str]:
    return Counter({kind: sum(map(process_ms, of_kind)) for kind, of_kind in pids.items()})
