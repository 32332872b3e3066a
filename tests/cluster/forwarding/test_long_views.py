"""A view with @reads whose read blocks replication for too long starts again on the primary."""

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.pages import add_author, held, ran_on
from tests.support.variants import uvicorn_is_exhaustive

pytestmark = uvicorn_is_exhaustive


@pytest.fixture
def site(shared_cluster: MakeCluster, server: str) -> Cluster:
    django = {"PAGES": "all", "DATABASE": {"ATOMIC_REQUESTS": True}}
    litefs = {"LEASE_TTL": LONG_LEASE, "MAX_REPLICATION_WAIT": 0}
    django["ROOT_URLCONF"] = "tests.support.project.reads_views"
    return shared_cluster(witnesses=1, server=server, django=django, **litefs)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["GET", "POST"])
def test_a_canceled_view_runs_on_the_primary(site: Cluster, method: str) -> None:
    """It blocks no writer there."""
    primary, replica = site.primary, site.replica
    assert replica.fetch(method, "/report/?name=short&until=/").text == replica.name
    with held(replica, method, "/report/") as reply:
        add_author(primary, "blocked on the replica")
        primary.wait_for_line("ran held")
        assert ran_on(add_author(primary, "beside the view")) == primary.name
    assert reply.result().text == primary.name
    site.wait_equal()
    assert replica.fetch(method, "/report/?name=next&until=/").text == replica.name
