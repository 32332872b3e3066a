"""Limits that the README states beside its guarantees. If one of them is lifted, the README can promise more."""

import pytest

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

    # Without a majority, a restarted node serves reads, too.
    survivor.kill_remaining()
    survivor.start_and_wait()
    assert authors(survivor) == ["held"]
    second.start()
    cluster.wait_settled()
    assert authors(survivor) == ["held"]


@pytest.mark.exhaustive
def test_a_start_without_a_primary_needs_all_migrations(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(election="static", server="gunicorn")
    cluster.start("--migrate")
    cluster.wait_equal()
    current, newer = cluster.replicas
    for node in cluster.nodes:
        node.kill_remaining()
    newer.django["MORE_APPS"] = ["django.contrib.sites"]
    current.start("--migrate")
    newer.start("--migrate")
    current.wait_ready()
    newer.wait_for_line("migrate | Waiting")
    assert not newer.is_ready()
