"""Clusters of one node."""

import pytest

from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.node import Node


@pytest.fixture
def node(make_cluster: MakeCluster) -> Node:
    """A node that is not started."""
    return make_cluster(1, LEASE_TTL=LONG_LEASE).nodes[0]


@pytest.fixture
def running(shared_cluster: MakeCluster) -> Node:
    """A shared node with the project's tables, whose application idles."""
    return shared_cluster(1, LEASE_TTL=LONG_LEASE).primary
