"""Fixtures for clusters of Raft nodes on a simulated network."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.raft.cluster import RaftCluster
from tests.cluster.raft.network import network_problem
from tests.requirements import require

MakeCluster = Callable[..., RaftCluster]

asynchronous = pytest.mark.parametrize("cluster", [{"SYNCHRONOUS_MODE": False}], indirect=True, ids=["asynchronous"])


@pytest.fixture
def requires_network() -> None:
    """Skip the test if this machine cannot simulate a network."""
    require(network_problem())


@pytest.fixture
def make_cluster(tmp_path: Path, litefs_binary: Path, requires_network: None) -> Iterator[MakeCluster]:
    """Return a function that creates a cluster, not started, with RaftCluster's options."""
    clusters = []

    def make(count: int = 3, **options: Any) -> RaftCluster:
        clusters.append(RaftCluster(count, tmp_path, litefs_binary, **options))
        clusters[-1].pause *= 2  # otherwise its writers need a whole core, which other tests share
        return clusters[-1]

    yield make
    # pytest shows this output with the failure.
    print(*(cluster.output() for cluster in clusters))


@pytest.fixture
def cluster(request: pytest.FixtureRequest, make_cluster: MakeCluster) -> Iterator[RaftCluster]:
    """A running cluster of three nodes, with a writer on each. An indirect parameter contains its options."""
    with make_cluster(**getattr(request, "param", {})) as cluster:
        yield cluster
