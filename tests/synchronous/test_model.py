"""The rules of synchronous replication, in every order of events."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.synchronous.model import MISTAKES, Limits, search

# Small enough for seconds. "confirms another history" needs three nodes with data, and hours (CONTRIBUTING.md).
LIMITS = Limits(witness=True, transactions=1, failures=1)


def test_no_order_of_events_loses_an_acknowledged_transaction() -> None:
    count, way = search(LIMITS)
    assert not way
    assert count > 10_000


@pytest.mark.slow
@pytest.mark.parametrize("mistake", [mistake for mistake in MISTAKES if mistake != "confirms another history"])
def test_the_search_notices_each_mistake(mistake: str) -> None:
    failures = 2 if mistake == "keeps the id after a restart" else 1
    assert search(replace(LIMITS, failures=failures), mistake)[1]
