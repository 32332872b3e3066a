"""The measurement of round trips."""

from dataclasses import replace

import pytest

from litefs_django.cluster.raft.links.distances import DistanceMeter
from tests.unit.cluster.election.test_candidacy import hello

CLOCK_OF_B = 5000.0


def exchange(a: DistanceMeter, b: DistanceMeter, start: float, one_way: float, jump: float = 0.0) -> None:
    """Send a hello from a to b, and one back 0.2 s later."""
    arrived = CLOCK_OF_B + start + one_way
    b.on_hello("a", replace(hello(None), sent=start), arrived)
    answer = replace(hello(None), sent=arrived + 0.2, echoes=b.echoes(arrived + 0.2 + jump))
    a.on_hello("b", answer, start + 0.2 + 2 * one_way)


def test_delayed_hellos_count_only_if_all_are() -> None:
    a, b = DistanceMeter("a"), DistanceMeter("b")
    exchange(a, b, 0, 0.08)
    for second in range(1, 32):
        exchange(a, b, second, 0.2)
    assert a.measured == {"b": pytest.approx(0.16)}
    exchange(a, b, 32, 0.2)
    assert a.measured == {"b": pytest.approx(0.4)}
    a.on_disconnect("b")
    assert (a.measured, a.echoes(33)) == ({}, {})


def test_a_clock_that_jumps_does_not_make_a_node_near() -> None:
    a, b = DistanceMeter("a"), DistanceMeter("b")
    exchange(a, b, 0, 0.08)
    exchange(a, b, 1, 0.08, jump=20)
    assert a.measured == {"b": pytest.approx(0.16)}
