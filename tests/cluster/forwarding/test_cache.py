"""Django's database cache on replicas."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.cluster import Cluster


def test_all_nodes_share_the_entries(site: Cluster) -> None:
    path = "/cached/?key=shared"
    primary, replica = site.primary.name, site.replica.name
    for timeout in ("-1", "60"):  # the first entry has expired when it is stored
        assert site.replica.fetch("GET", f"{path}&timeout={timeout}").json == {"node": primary, "found": None}
        site.wait_equal()
    assert site.replica.fetch("GET", path).json == {"node": replica, "found": primary}


def test_counters(site: Cluster) -> None:
    path = "/counted/?key=counted"
    for count, node in enumerate([*site.replicas, *site.nodes], 1):
        assert node.fetch("GET", path).json["count"] == count


@pytest.mark.exhaustive
def test_concurrent_counts_are_all_different(site: Cluster) -> None:
    path = "/counted/?key=concurrent&cache=counters"
    with ThreadPoolExecutor(6) as threads:
        counts = threads.map(lambda node: node.fetch("GET", path).json["count"], site.nodes * 10)
    assert sorted(counts) == list(range(1, 31))
    expiry = "SELECT expires > datetime('now', '+12 hours') FROM cache_table WHERE cache_key LIKE '%concurrent'"
    assert site.primary.query(expiry) == [[1]]


@pytest.mark.slow
def test_throttling_in_rest_framework(site: Cluster) -> None:
    path = "/rest/throttled/?key=throttled"
    assert [node.fetch("GET", path).status for node in (*site.replicas, *site.replicas)] == [200, 200, 429, 429]
