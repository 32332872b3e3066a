"""Shared clusters of two nodes with data and a witness: no other node can replace the standby."""

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import LONG_LEASE, MakeCluster


@pytest.fixture
def pair(shared_cluster: MakeCluster) -> Cluster:
    return shared_cluster(witnesses=1, server="gunicorn", LEASE_TTL=LONG_LEASE)


@pytest.fixture
def server() -> str:
    """The server of `strict_pair`, unless a test has this parameter."""
    return "gunicorn"


@pytest.fixture
def strict_pair(shared_cluster: MakeCluster, server: str) -> Cluster:
    options = {"LEASE_TTL": LONG_LEASE, "SYNCHRONOUS_MODE": "strict", "FORWARDING_TIMEOUT": 3}
    return shared_cluster(witnesses=1, server=server, **options)
