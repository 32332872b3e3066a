"""Clocks of the other nodes that jump forward, or run fast. With clients that write: tests/cluster/raft."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.cluster.raft.clock import Clocks
from tests.cluster.run.nodes import SupervisedNode, primary_of, raft_nodes
from tests.cluster.run.test_full_disk import create
from tests.cluster.run.test_raft import others

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.django_db(databases=[]),
    pytest.mark.skipif(shutil.which("gcc") is None, reason="gcc is missing"),
]

# Seconds by which a clock is ahead, some seconds after the start.
Offset = Callable[[float], float]


def jumps(seconds: float) -> float:
    """An hour, twice per second."""
    return 3600 * int(1 + 2 * seconds)


def runs_fast(seconds: float) -> float:
    """2.5 times as fast: the lease would expire between two renewals."""
    return 1.5 * seconds


def renewals(primary: SupervisedNode, grant: int) -> int:
    lease = primary.lease_status()["state"]["lease"]
    assert lease, primary.output()
    assert lease["grant"] == grant, primary.output()
    return int(lease["renewals"])


@pytest.mark.slow
@pytest.mark.parametrize("offset", [jumps, runs_fast])
@pytest.mark.ci_variants("runs_fast")  # raft/test_clock.py has jumps
def test_primary_keeps_its_grant(tmp_path: Path, litefs_binary: Path, offset: Offset) -> None:
    """The clocks of a replica and of a witness move at once. Each is the Raft leader in some runs."""
    with ExitStack() as stack:
        nodes = [stack.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary, witnesses=1)]
        clocks = Clocks(nodes, tmp_path)
        for node in nodes[:2]:
            node.start("--migrate")
        nodes[2].start_as_witness()
        for node in nodes[:2]:
            node.wait_for_line("app | ")
        primary = primary_of(nodes[:2])
        primary.wait_for(primary.has_standby, "there is a standby")
        before = primary.lease_status()
        grant, started = before["state"]["grants"], time.monotonic()
        enough = renewals(primary, grant) + 4

        def has_been_renewed() -> bool:
            ahead = offset(time.monotonic() - started)
            for node in others(nodes, primary):
                clocks.move(node, ahead, boottime=ahead, monotonic=ahead)
            return renewals(primary, grant) >= enough

        primary.wait_for(has_been_renewed, "the lease is renewed four times")
        create(primary, "afterwards")
        assert not primary.found("blocking commits")
        assert not primary.found("No other node receives writes")
