"""Nodes with LiteFS alone and a fixed primary. `bare_cluster` has three."""

import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest
from pytest_django import DjangoDbBlocker

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections
from tests.support.fixtures import MakeCluster, StartPython
from tests.support.library import make_library
from tests.support.load import Load
from tests.support.node import Node
from tests.support.plain import make_file

_numbers = itertools.count()


@pytest.fixture
def node(start_cluster: MakeCluster) -> Node:
    """A primary without replicas."""
    return start_cluster(1, bare=True).primary


@pytest.fixture
def pair(start_cluster: MakeCluster) -> Cluster:
    """A primary and a replica."""
    return start_cluster(2, bare=True)


@pytest.fixture
def trio(bare_cluster: Cluster) -> Cluster:
    """Three nodes whose database has the empty table `t`."""
    make_file(bare_cluster.primary.database(), before="PRAGMA journal_mode = WAL")
    bare_cluster.wait_equal()
    return bare_cluster


@pytest.fixture(scope="module")
def shared_pair(tmp_path_factory: pytest.TempPathFactory, django_db_blocker: DjangoDbBlocker) -> Iterator[Cluster]:
    """Two nodes for all tests of a module. Their default database is a library, whose content no test changes."""
    with Cluster(tmp_path_factory.mktemp("pair"), 2, bare=True) as cluster:
        with django_db_blocker.unblock(), DjangoConnections() as connect:
            make_library(connect(cluster.primary))
        cluster.wait_equal()
        yield cluster
        assert cluster.answering == cluster.nodes, "a node's LiteFS has ended"


@pytest.fixture
def name() -> str:
    """The name of a database that no other test uses."""
    return f"db{next(_numbers)}.sqlite3"


@pytest.fixture
def connection(shared_pair: Cluster, name: str, django_connection: DjangoConnections) -> Iterator[DatabaseWrapper]:
    """A connection to a new library, with a short timeout. At the end both nodes must have the same content."""
    connection = django_connection(shared_pair.primary, name, alias="library", timeout=0.1)
    make_library(connection)
    yield connection
    shared_pair.wait_equal(name)
    assert shared_pair.answering == shared_pair.nodes, "a node's LiteFS has ended"


@pytest.fixture
def load(start_python: StartPython, tmp_path: Path) -> Load:
    return Load(start_python, tmp_path)
