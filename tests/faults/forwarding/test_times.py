"""The time that a request waits for a node that lags, is off, or hangs."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import Serve
from tests.support.machine import unresponsive_url
from tests.support.pages import add_author, assert_not_saved, authors, cookie_ahead, ran_on
from tests.support.verdicts import check_duration


@contextmanager
def taking(at_least: float, below: float) -> Iterator[None]:
    began = time.monotonic()
    yield
    check_duration(time.monotonic() - began, at_least=at_least, below=below)


@pytest.mark.parametrize(("litefs", "timeout"), [({}, 1), ({"READ_YOUR_WRITES_TIMEOUT": 0.3}, 0.3)])
def test_read_your_writes(
    cluster: Cluster, serve: Serve, server: str, litefs: dict[str, float], timeout: float
) -> None:
    serve(server, **litefs)
    primary, replica = cluster.primary, cluster.replica
    assert authors(primary) == authors(replica) == []  # opens the databases
    with taking(0, below=0.5):
        assert ran_on(primary.fetch("GET", "/authors/", headers=[cookie_ahead()])) == primary.name
    with taking(timeout, below=timeout + 1.7):
        assert ran_on(replica.fetch("GET", "/authors/", headers=[cookie_ahead()])) == primary.name


@pytest.mark.exhaustive
def test_primary_drops_packets(cluster: Cluster, serve: Serve, server: str) -> None:
    with unresponsive_url() as url:
        serve(server, cluster.replica, urls={cluster.primary: url}, FORWARDING_TIMEOUT=1)
        with taking(1, below=1.8):
            assert_not_saved(add_author(cluster.replica, "never"))


@pytest.mark.exhaustive
def test_health_check_while_litefs_hangs(cluster: Cluster, serve: Serve, server: str) -> None:
    serve(server, node := cluster.primary)
    node.wait_ready()
    with node.paused("litefs"), taking(1, below=5):
        reply = node.fetch("GET", "/litefs/readiness")
    assert reply.status == 503
    assert " 1 s" in reply.json["reason"]
