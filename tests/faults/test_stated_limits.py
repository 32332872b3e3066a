"""Limits that the README states beside its guarantees. If one of them is lifted, the README can promise more."""

from __future__ import annotations

import pytest

from tests.support.endpoint import NotConnected
from tests.support.fixtures import MakeCluster
from tests.support.pages import authors, held


def test_machines_lose_power_one_after_the_other(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(server="gunicorn", django={"PAGES": "all"})
    cluster.wait_voting()

    # The view has committed, but no code is left to tell the visitor.
    first = cluster.primary
    with held(first, "GET", "/delayed/write/") as reply:
        first.kill_remaining()
    assert isinstance(reply.exception(), ConnectionError)
    second = cluster.wait_settled()
    assert authors(second) == ["held"]

    cluster.wait_equal()
    (survivor,) = cluster.others(first, second)
    second.kill_remaining()
    assert authors(survivor) == ["held"]

    # A restarted node serves reads without a primary only if a majority has told it that it has old data.
    survivor.kill_remaining()
    survivor.start()
    survivor.wait_for_line("waiting for a primary", 3)
    assert not survivor.lease_status()["has_old_data"]
    with pytest.raises(NotConnected):
        authors(survivor)

    second.start()
    survivor.wait_ready()
    assert authors(survivor) == ["held"]
