"""The best node for each role, by distance and priority."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from litefs_django.cluster.raft.rules.layout import Layout
from litefs_django.cluster.standby.selection import replace_worse
from tests.support.network import distance


def layout(names: str, *, down: str = "", **priorities: int) -> Layout:
    """Return the layout of nodes like "A1 A2 C1", whose letters are their regions."""
    up = [name for name in names.split() if name not in down]
    return Layout(
        distances={one: {other: distance(one[0], other[0]) + 0.0003 for other in up} for one in up},
        priorities=dict.fromkeys(up, 1) | priorities,
        members=names.split(),
        candidates=[name for name in up if priorities.get(name) != 0],
    )


@pytest.mark.parametrize(("members", "standbys"), [(1, 1), (2, 1), (3, 1), (4, 1), (5, 2), (6, 2), (7, 3)])
def test_standby_count(members: int, standbys: int) -> None:
    assert Layout(members=[str(number) for number in range(members)]).standby_count == standbys


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        (layout("A1 A2 C1"), "A1 A2"),
        (layout("A1 A2 C1", down="A2"), "A1 C1"),
        (layout("A1 B1 C1"), "A1 B1"),
        (layout("A1 A2 B1 B2 C1"), "A1 A2 B1 B2"),
        (layout("A1 A2 A3 C1 C2"), "A1 A2 A3"),
        (layout("A1 A2 C1", C1=2), "C1"),
        (layout("A1 A2 C1", A2=0), "A1 C1"),
    ],
)
def test_best_primaries(found: Layout, expected: str) -> None:
    assert found.best_primaries(found.candidates) == expected.split()


def test_a_node_that_is_not_connected_is_never_preferred() -> None:
    found = Layout(priorities={"here": 0}, members=["here", "away"], candidates=["here", "away"])
    assert not found.prefers("away", "here")


seconds = st.floats(0, 0.5)


@given(st.lists(seconds, min_size=25, max_size=25), st.lists(st.integers(1, 2), min_size=5, max_size=5))
def test_the_role_never_moves_in_a_circle(distances: list[float], priorities: list[int]) -> None:
    names = list("abcde")
    found = Layout(
        distances={one: {other: distances.pop() for other in names} for one in names},
        priorities=dict(zip(names, priorities, strict=True)),
        members=names,
        candidates=names,
    )
    while names:
        best = found.best_primaries(names)
        assert best
        names = [name for name in names if name not in best]


@pytest.mark.parametrize(
    ("found", "before", "after"),
    [
        (layout("A1 A2 C1"), "C1 A2", "A2 C1"),
        (layout("A1 A2 A3"), "A3 A2", "A3 A2"),
        (layout("A1 A2 C1", C1=2), "A2 C1", "C1 A2"),
        (layout("A1 A2 B1 B2 C1"), "C1 B2 A2 B1", "A2 B2 C1 B1"),
        (layout("A1 A2 B1 C1 C2"), "C1 C2 A2 B1", "A2 B1 C1 C2"),
        (Layout(distances={"A1": {"C1": 0.16}}), "old C1", "old C1"),
        (Layout(distances={"A1": {"C1": 0.16}}), "C1 old", "C1 old"),
        (Layout(distances={"A1": {"C1": 0.16, "C2": 0.13}}), "C1 C2", "C1 C2"),
        (Layout(distances={"A1": {"A2": 0.005, "A3": 0.0002}}), "A2 A3", "A2 A3"),
    ],
)
def test_a_standby_is_replaced_only_by_a_clearly_better_node(found: Layout, before: str, after: str) -> None:
    assert replace_worse(found, "A1", before.split()) == after.split()
