"""Checks of two promises of the manual: how long writes may pause, and that the primary does not write alone."""

import math
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise

from litefs_django.cluster.standby.received_file import ReceivedFile, State
from tests.faults.faults import NOTICED, RESTART
from tests.faults.rounds import LEASE_TTL, Round
from tests.faults.soaking.plans import BLACKOUT, POWER_CUT, SWITCHOVER
from tests.faults.table import CASES, EXHAUSTIVE, FAILOVER, NO_FIGURE, PLANNED_CHANGE, PRIMARY
from tests.support.node import Node
from tests.support.visitor import Outcome, now

Span = tuple[float, float]

# These faults affect each node, so the manual promises nothing until their end.
ON_ALL_NODES = (BLACKOUT, RESTART, "network: all nodes cut off", "network: slow and lossy")

# Seconds without a write after a fault on the primary, if table.py has no case of that name.
_OF_THE_PRIMARY = {
    POWER_CUT: FAILOVER,
    SWITCHOVER: PLANNED_CHANGE,
    "kill: all": FAILOVER,
    "pause: machine": FAILOVER,
    "pause: application": 40.0,
    "disk: full": NOTICED,
    "clock: moved": NOTICED,
}


def documented_pause(faults: Sequence[str], *, hits_primary: bool) -> float:
    """Return the seconds without a write that the manual states for these faults, without readers."""
    if len(faults) > 1 or faults[0] in ON_ALL_NODES:
        return math.inf
    (fault,) = faults
    if not hits_primary and fault != SWITCHOVER:
        return LEASE_TTL  # the longest one for a standby
    figures = [case.seconds for case in (*CASES, *EXHAUSTIVE) if case.fault == fault and case.role == PRIMARY]
    return _OF_THE_PRIMARY.get(fault, max(figures, default=NO_FIGURE))


def probe_writes(play: Round, interval: float, saved: list[float]) -> None:
    """Write on each node that has the lease, until the round stops. Add the time of each success to `saved`."""

    def write(node: Node) -> None:
        visitor = play.new_visitor()
        while not play.stopping.wait(0.05):
            if node.node_file.has_valid_lease() and play.note(visitor.tag(node)).outcome is Outcome.ACKNOWLEDGED:
                saved.append(now())
                play.stopping.wait(interval)

    for node in play.cluster.data_nodes:
        play.in_thread(lambda node=node: write(node))


def find_pauses(saved: Sequence[float], excused: Sequence[Span]) -> Iterator[tuple[Span, float]]:
    """Yield each time between two writes, with its seconds outside of the `excused` times."""
    for began, ended in pairwise(sorted(saved)):
        seconds = 0.0
        position = began
        for start, end in sorted(excused):
            seconds += max(0.0, min(start, ended) - position)
            position = min(max(position, end), ended)
        yield (began, ended), seconds + ended - position


def watch_for_lone_primary(play: Round, harmed: Collection[Node]) -> None:
    """Run until the round stops. Report a primary that writes alone, unless its only replica is `harmed`."""
    nodes = play.cluster.data_nodes
    alone = {node for node in nodes if _is_alone(node)}
    while not play.stopping.wait(0.05):
        for node in nodes:
            if not _is_alone(node):
                alone.discard(node)
            elif node not in alone:
                alone.add(node)
                replica, *further = play.cluster.others(node)
                if further or replica not in harmed:
                    play.problems.append(f"alone: {node.name} at {now():.2f}")


def _is_alone(node: Node) -> bool:
    with suppress(OSError):  # the node is down
        received = ReceivedFile(node.run_path)
        return node.node_file.has_valid_lease() and bool(received.grant()) and received.state() is State.ALONE
    return False
