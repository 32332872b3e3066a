"""A view that keeps the GIL lets no health check through. Its server is busy, and has not failed."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.forwarding.shop import SETTINGS
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.pages import add_author, ran_on
from tests.support.variants import exhaustive


@pytest.mark.parametrize(
    ("server", "method", "seconds"),
    [
        pytest.param("gunicorn", "POST", 22, marks=pytest.mark.slow),
        exhaustive("wsgi", "GET", 25),
        exhaustive("sockets", "POST", 25),
    ],
)
def test_all_requests_wait_as_on_one_machine(shop: Cluster, method: str, seconds: int) -> None:
    """That takes longer than FORWARDING_TIMEOUT, and than the lifetime of a signature."""
    primary = shop.primary
    with ThreadPoolExecutor() as threads:
        slow = threads.submit(shop.replica.fetch, method, f"/left/block/?name=slow&seconds={seconds}")
        primary.wait_for_line("app | blocks")
        others = [threads.submit(add_author, node, node.name) for node in shop.nodes]
        others += [threads.submit(node.fetch, "GET", "/authors/") for node in shop.nodes]
    assert (slow.result().status, slow.result().get("X-Node")) == (200, primary.name)
    assert [ran_on(reply.result()) for reply in others] == [primary.name] * 6
    assert (shop.primary, primary.tags()) == (primary, ["slow"])
    shop.wait_for(lambda: not any(node.status()["failing_servers"] for node in shop.nodes), "the server answers")


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
def test_the_role_moves_if_no_server_ends_the_view(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(server="uvicorn", django=SETTINGS, READS=[])
    old, began = cluster.primary, time.monotonic()
    reply = cluster.replica.fetch("POST", "/left/block/?name=never&seconds=600", timeout=120)
    assert reply.status == 504
    cluster.wait_for(lambda: any(node.is_primary() for node in cluster.others(old)), "the role has moved")
    assert time.monotonic() - began > 55
    old.kill("all")
