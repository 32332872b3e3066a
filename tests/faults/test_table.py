"""Each fault of table.py, as a round of the soak test with little traffic. Replicas run some pages."""

import math
import random
from functools import partial

import pytest

from tests.faults.faults import KINDS
from tests.faults.rounds import LEASE_TTL, SETTLING, Round
from tests.faults.table import ALLOWANCE, CASES, EXHAUSTIVE, ITS_LENGTH, NO_FIGURE, PRIMARY, REPLICA, STANDBY, Case
from tests.support.cluster import Cluster
from tests.support.history import longest_pause
from tests.support.node import Node
from tests.support.verdicts import check_duration


def write_while_primary(play: Round, node: Node) -> None:
    """Write whenever this node has the lease. A forwarded write could still be waiting for the old primary."""
    visitor = play.new_visitor()
    while not play.stopping.wait(0.1):
        if node.node_file.has_valid_lease():
            play.note(visitor.tag(node))


def check(cluster: Cluster, case: Case) -> None:
    play = Round(cluster, str(case), random.Random(0))
    fault = KINDS[case.fault] if isinstance(case.fault, str) else case.fault
    is_timed = case.seconds not in (NO_FIGURE, math.inf)
    with play.playing(visitors=3, clients=3, pause=1.0, quiet=0.2, open_for=0 if is_timed else LEASE_TTL / 2):
        for node in cluster.nodes:
            play.in_thread(partial(write_while_primary, play, node))
        if case.role == PRIMARY:
            play.add(play.primary)  # also after it has lost the lease
            play.add(cluster.replica)
        if is_timed:
            play.began = play.wait_working(play.primary)  # the time without a write begins with a write
        standby = cluster.node(*play.standbys)
        node = {PRIMARY: play.primary, STANDBY: standby, REPLICA: cluster.others(play.primary, standby)[0]}[case.role]
        fault(play, node, **case.options)
        case.until(play, node)
    pause = longest_pause(write for write in play.writes() if write.ended <= play.disturbance.settled)
    print(f"{case}: {pause:.2f} s without a write, all nodes work after {max(play.settling):.2f} s")
    assert not play.problems, "\n".join(play.problems[:20])
    if is_timed and case.role != PRIMARY:
        assert cluster.primary is play.primary
    check_duration(pause, below=(play.healed - play.began if case.seconds == ITS_LENGTH else case.seconds) + ALLOWANCE)
    check_duration(max(play.settling), below=SETTLING)


def cases_with(server: str) -> pytest.MarkDecorator:
    exhaustive = [pytest.param(case, marks=pytest.mark.exhaustive) for case in EXHAUSTIVE if case.server == server]
    return pytest.mark.parametrize("case", [*(case for case in CASES if case.server == server), *exhaustive], ids=str)


@cases_with("gunicorn")
def test_gunicorn(hosts: Cluster, case: Case) -> None:
    check(hosts, case)


@cases_with("uvicorn")
def test_uvicorn(asgi_hosts: Cluster, case: Case) -> None:
    check(asgi_hosts, case)
