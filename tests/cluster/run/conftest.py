"""Clusters of one node."""

from __future__ import annotations

import pytest

from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.node import Node


@pytest.fixture
def node(request: pytest.FixtureRequest, make_cluster: MakeCluster) -> Node:
    """A node that is not started. It uses Raft, unless the test is marked with `starting.without_raft`."""
    return make_cluster(1, **getattr(request, "param", {"LEASE_TTL": LONG_LEASE})).nodes[0]


@pytest.fixture
def running(shared_cluster: MakeCluster) -> Node:
    """A shared node with Raft and the project's tables, whose application idles."""
    return shared_cluster(1, LEASE_TTL=LONG_LEASE).primary
