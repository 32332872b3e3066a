"""The rules of synchronous replication, in every order of events."""

from collections.abc import Iterator

import pytest

from tests.support.variants import exhaustive, slow
from tests.unit.cluster.raft.in_sync_model import History, explore
from tests.unit.cluster.standby.model import (
    MISTAKES,
    MISTAKES_OF_FIVE,
    MISTAKES_OF_OUTCOMES,
    Cluster,
    Goal,
    Limits,
    first_state,
    following_states,
    has_no_successor,
    search,
    walk,
)

# The first needs three nodes with data, and hours (model.py). The searches here do not reach the second either,
# so only ../raft/rules/test_in_sync.py tests that rule.
BEYOND_THE_LIMITS = ("confirms another history", "counts versions across terms")
# Small enough for seconds.
LIMITS = Limits(witnesses=1, transactions=1, failures=1, changes=1)
THREE = Limits(transactions=3, grants=4, failures=3, changes=6)


@pytest.mark.parametrize(
    "limits",
    [
        LIMITS,
        slow(LIMITS._replace(is_new=True)),
        exhaustive(LIMITS._replace(images=1)),
    ],
)
def test_no_order_of_events_loses_an_acknowledged_transaction(limits: Limits) -> None:
    count, way = search(limits)
    assert not way
    assert count > 10_000


@pytest.mark.slow
@pytest.mark.parametrize("walks", [60, exhaustive(200)])
def test_random_orders_with_three_nodes(walks: int) -> None:
    count, way = walk(THREE._replace(images=1), "", walks=walks, seed=1)
    assert not way
    assert count > 20 * walks


def c_reports(cluster: Cluster) -> bool:
    return cluster.primary is not None and any(name == "c" for name, _, _ in cluster.primary.reports)


def c_enters(cluster: Cluster) -> bool:
    return cluster.primary is not None and "c" in dict(cluster.primary.entering)


def is_proposed(cluster: Cluster) -> bool:
    return cluster.primary is not None and len(cluster.primary.records) > 1


def is_acknowledged(cluster: Cluster) -> bool:
    return bool(cluster.acknowledged)


def is_confirmed(cluster: Cluster) -> bool:
    return cluster.starts[-1].is_confirmed


def begins(grant: int, name: str, history: History) -> Goal:
    """Return the goal that this node has this grant, and these transactions."""

    def goal(cluster: Cluster) -> bool:
        primary = cluster.primary
        if primary is None:
            return False
        return (primary.grant, primary.name, cluster.node(name).applied) == (grant, name, history)

    return goal


ONE_CHANGE = Limits(transactions=1, failures=0, changes=1)
OUTCOMES = Limits(transactions=2, grants=4, failures=0, changes=1, outcomes=True)
FIRST_IS_NOT_SENT: list[Goal] = [lambda it: it.transactions == 1, begins(2, "b", ())]
# A plain search needs too long for these mistakes. The goals lead it to the place.
GUIDED: dict[str, tuple[Limits, list[Goal]]] = {
    "enters early": (ONE_CHANGE, [c_reports, is_acknowledged, c_enters]),
    "forgets proposals": (ONE_CHANGE, [c_reports, c_enters, is_proposed, is_acknowledged]),
    "no wait while a node enters": (ONE_CHANGE, [c_reports, c_enters, is_acknowledged]),
    "ignores the settled positions": (
        LIMITS._replace(images=1),
        [
            lambda it: it.image is not None and it.image[0] == "b",
            is_acknowledged,
            lambda it: bool(it.record.settled),
            lambda it: it.is_restored,
        ],
    ),
    "any start decides": (OUTCOMES, [*FIRST_IS_NOT_SENT, lambda it: bool(it.lost)]),
    "compares after following": (
        OUTCOMES,
        [
            *FIRST_IS_NOT_SENT,
            lambda it: it.node("b").applied == (1,),
            begins(3, "a", (0,)),
            lambda it: it.node("b").applied == (0,),
            is_confirmed,
        ],
    ),
    "fetches from any node": (
        OUTCOMES._replace(transactions=1, grants=3),
        [*FIRST_IS_NOT_SENT, lambda it: it.record.nodes == ("b",), is_confirmed, lambda it: bool(it.lost)],
    ),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("mistake", [it for it in MISTAKES + MISTAKES_OF_OUTCOMES if it not in BEYOND_THE_LIMITS])
def test_the_model_notices_each_mistake(mistake: str) -> None:
    limits, goals = GUIDED.get(mistake, (LIMITS, []))
    assert search(limits, mistake, via=goals)[1]


@pytest.mark.parametrize(
    "limits",
    [
        pytest.param(LIMITS._replace(transactions=0, grants=3, failures=0, changes=0), id="it gets the lease again"),
        pytest.param(LIMITS._replace(failures=0, changes=0), id="its last transaction is not sent"),
    ],
)
def test_each_majority_continues_after_the_primary_has_stopped(limits: Limits) -> None:
    assert search(limits, "stops without its standbys")[1]
    assert not search(limits)[1]


@pytest.mark.parametrize(
    ("applied", "received"),
    [pytest.param((), (0,), id="another transaction"), pytest.param((0,), (0, 1), id="an earlier snapshot")],
)
def test_the_second_standby_continues_with_a_replaced_history(applied: History, received: History) -> None:
    """Only c has received the last transactions of a. Then b takes over, replaces them on c, and fails, too."""
    limits = Limits(nodes=5, transactions=2, grants=3, failures=0, changes=0)
    first = first_state(limits, "")._replace(primary=None, transactions=len(received))
    first = first.changed("a", applied=received, arrived=received)
    first = first.changed("c", applied=applied, arrived=applied, received=received, spool_start=len(applied))

    def following(cluster: Cluster) -> Iterator[Cluster]:
        for each in following_states(cluster, limits, ""):
            are_others_idle = all(each.node(name) == first.node(name) for name in "ade")
            if are_others_idle and each.primary is not None and each.primary.name == "b":
                yield each

    _, way = explore(first, following, lambda each: has_no_successor(each, limits, "insists on a replaced history"))
    assert way[-1].node("c").is_outdated
    assert not has_no_successor(way[-1], limits, "")


@pytest.mark.slow
@pytest.mark.parametrize("walks", [40, exhaustive(300)])
@pytest.mark.parametrize(
    "limits",
    [THREE._replace(alone=False), THREE._replace(witnesses=1), exhaustive(THREE._replace(nodes=5, alone=False))],
)
def test_no_primary_contradicts_a_settled_outcome(limits: Limits, walks: int) -> None:
    count, way = walk(limits._replace(outcomes=True), "", walks=walks, seed=1)
    assert not way
    assert count > 20 * walks


FIVE = Limits(nodes=5, transactions=3, grants=3, failures=3, changes=5)


@pytest.mark.slow
@pytest.mark.parametrize("walks", [60, exhaustive(200)])
def test_random_orders_with_five_nodes(walks: int) -> None:
    count, way = walk(FIVE._replace(images=1), "", walks=walks, seed=1)
    assert not way
    assert count > 20 * walks


@pytest.mark.exhaustive
@pytest.mark.parametrize("mistake", [it for it in MISTAKES_OF_FIVE if it != "insists on a replaced history"])
def test_random_orders_notice_mistakes_with_five_nodes(mistake: str) -> None:
    """test_the_second_standby_continues_with_a_replaced_history has the third mistake."""
    assert walk(FIVE, mistake, walks=5000, seed=1)[1]
