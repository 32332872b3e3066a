"""The rules of synchronous replication, in every order of events."""

from __future__ import annotations

import pytest

from tests.support.variants import slow
from tests.unit._litefs.synchronous.model import MISTAKES, MISTAKES_OF_FIVE, Limits, search, walk

# Small enough for seconds. "confirms another history" needs three nodes with data, and hours (tests/README.md).
LIMITS = Limits(witnesses=1, transactions=1, failures=1, changes=1)
THREE = Limits(transactions=3, grants=4, failures=3, changes=6)


@pytest.mark.parametrize("limits", [LIMITS, slow(LIMITS._replace(is_new=True)), slow(LIMITS._replace(images=1))])
def test_no_order_of_events_loses_an_acknowledged_transaction(limits: Limits) -> None:
    count, way = search(limits)
    assert not way
    assert count > 10_000


@pytest.mark.slow
def test_random_orders_with_three_nodes() -> None:
    count, way = walk(THREE._replace(images=1), "", walks=500, seed=1)
    assert not way
    assert count > 10_000


@pytest.mark.exhaustive
@pytest.mark.parametrize("mistake", [mistake for mistake in MISTAKES if mistake != "confirms another history"])
def test_the_model_notices_each_mistake(mistake: str) -> None:
    images = 1 if mistake == "ignores the settled positions" else 0
    assert search(LIMITS._replace(images=images), mistake)[1] or walk(THREE, mistake, walks=5000, seed=1)[1]


FIVE = Limits(nodes=5, transactions=3, grants=3, failures=3, changes=5)


@pytest.mark.slow
def test_random_orders_with_five_nodes() -> None:
    count, way = walk(FIVE._replace(images=1), "", walks=500, seed=1)
    assert not way
    assert count > 10_000


@pytest.mark.exhaustive
@pytest.mark.parametrize("mistake", MISTAKES_OF_FIVE)
def test_random_orders_notice_mistakes_with_five_nodes(mistake: str) -> None:
    assert walk(FIVE, mistake, walks=5000, seed=1)[1]
