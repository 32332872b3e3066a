"""A view whose read blocks replication for too long runs on the primary."""

from __future__ import annotations

import time
import uuid
from collections.abc import Iterator
from contextlib import suppress
from http.client import HTTPException

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.pages import add_author, held, ran_on
from tests.support.variants import uvicorn_is_slow

pytestmark = uvicorn_is_slow

TIMEOUT = 2.0


@pytest.fixture
def site(shared_cluster: MakeCluster, server: str) -> Iterator[Cluster]:
    django = {"PAGES": "all", "DATABASE": {"ATOMIC_REQUESTS": True}}
    litefs = {"LEASE_TTL": LONG_LEASE, "FORWARDING_TIMEOUT": TIMEOUT, "MAX_REPLICATION_WAIT": 0}
    site = shared_cluster(witnesses=1, server=server, django=django, **litefs)
    yield site
    (site.replica.run_path / "long_views").unlink(missing_ok=True)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["GET", "POST"])
def test_a_canceled_view_runs_on_the_primary(site: Cluster, method: str) -> None:
    """It takes longer than FORWARDING_TIMEOUT there, and blocks no writer."""
    primary, replica = site.primary, site.replica
    assert replica.fetch(method, "/report/?name=short&until=/").text == replica.name
    with held(replica, method, "/report/") as reply:
        add_author(primary, "blocked on the replica")
        primary.wait_for_line("ran held")
        late = time.monotonic() + TIMEOUT + 0.5
        primary.wait_for(
            lambda: ran_on(add_author(primary, uuid.uuid4().hex)) and time.monotonic() > late, "it is late"
        )
    assert reply.result().text == primary.name
    assert {replica.fetch(method, "/report/?name=next&until=/").text for _ in range(10)} == {primary.name}
    assert replica.fetch(method, "/download/?name=other&until=/").text == replica.name


@pytest.mark.exhaustive
def test_a_canceled_download_runs_there_next_time(site: Cluster) -> None:
    primary, replica = site.primary, site.replica
    with held(replica, "GET", "/download/?stream") as reply:
        add_author(primary, "blocked on the replica")
        with suppress(OSError, HTTPException):
            assert reply.result().status == 500
    assert {replica.fetch("GET", "/download/?stream&name=next&until=/").text for _ in range(10)} == {primary.name}
