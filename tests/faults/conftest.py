"""Shared clusters of three hosts with the default lease. Their network and disks can fail."""

import pytest

from tests.faults.rounds import HOSTS
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster

pytest.register_assert_rewrite("tests.faults.table")


def _voting(cluster: Cluster) -> Cluster:
    cluster.wait_voting()
    return cluster


@pytest.fixture
def hosts(shared_cluster: MakeCluster) -> Cluster:
    """Three hosts with gunicorn. They have no `Clocks`, so that their processes can use the fork server."""
    return _voting(shared_cluster(server="gunicorn", **HOSTS | {"clocks": False}))


@pytest.fixture
def asgi_hosts(shared_cluster: MakeCluster) -> Cluster:
    return _voting(shared_cluster(server="uvicorn", **HOSTS))


@pytest.fixture
def asynchronous_hosts(shared_cluster: MakeCluster) -> Cluster:
    return _voting(shared_cluster(server="gunicorn", SYNCHRONOUS_MODE=False, FORWARDING_TIMEOUT=5, **HOSTS))
