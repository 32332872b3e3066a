"""Django's database cache on replicas."""

from __future__ import annotations

import pytest

from tests.cluster.forwarding.site import Site

pytestmark = pytest.mark.cluster


def test_all_nodes_share_the_entries(site: Site) -> None:
    path = f"/cached/?key=shared-{site.replica.server}"
    primary, replica = site.primary.name, site.replica.name
    for timeout in ("-1", "60"):  # the first entry has expired when it is stored
        assert site.replica.fetch("GET", f"{path}&timeout={timeout}").json == {"node": primary, "found": None}
        site.wait_equal()
    assert site.replica.fetch("GET", path).json == {"node": replica, "found": primary}


def test_counters(site: Site) -> None:
    path = f"/counted/?key=counted-{site.replica.server}"
    for count, node in enumerate([*site.replicas, *site.nodes], 1):
        assert node.fetch("GET", path).json["count"] == count


def test_throttling_in_rest_framework(site: Site) -> None:
    path = f"/rest/throttled/?key=throttled-{site.replica.server}"
    assert [node.fetch("GET", path).status for node in (*site.replicas, *site.replicas)] == [200, 200, 429, 429]


def test_entries_are_not_stored_without_a_primary(site: Site) -> None:
    """Reads must not fail because of the cache, which the view and a middleware use."""
    replica, primary = site.replica, site.primary
    path = f"/cached/?key=away-{replica.server}&cached=1"
    primary.litefs_node.kill()
    primary.stop()
    try:
        for _ in range(2):
            assert replica.fetch("GET", path).json == {"node": replica.name, "found": None}
    finally:
        site.cluster.start()
        site.start()
