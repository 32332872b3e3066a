"""Every kind of write on the primary, also while its rows are being read."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import nullcontext

import pytest
from django.db import transaction

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from tests.cluster.connections import DjangoConnections
from tests.cluster.library import AUTHORS, make_library
from tests.cluster.nodes import StaticCluster
from tests.cluster.reads import QUERIES, READS, rows_of, write_row
from tests.cluster.writes import WRITES

pytestmark = pytest.mark.cluster


numbers = itertools.count()


@pytest.fixture
def connection(cluster: StaticCluster, django_connection: DjangoConnections) -> Iterator[DatabaseWrapper]:
    """A connection to a new library on the primary. At the end all nodes must have the same content."""
    name = f"db{next(numbers)}.sqlite3"
    connection = django_connection(cluster.primary, name)
    make_library(connection)
    yield connection
    cluster.wait_equal(name)
    assert len(cluster.answering) == len(cluster.nodes), "a node's LiteFS has ended"


@pytest.mark.parametrize("kind", [kind for kind in WRITES if kind != "atomic_that_goes_on_reading"])
def test_a_write_is_done(connection: DatabaseWrapper, kind: str) -> None:
    WRITES[kind](connection)


@pytest.mark.parametrize("kind", READS)
def test_a_read_is_done(connection: DatabaseWrapper, kind: str) -> None:
    READS[kind](connection)


@pytest.mark.parametrize("kind", QUERIES)
@pytest.mark.parametrize("is_atomic", [False, True])
def test_rows_are_written_while_they_are_read(connection: DatabaseWrapper, kind: str, is_atomic: bool) -> None:
    seen = 0
    with transaction.atomic(using=connection.alias) if is_atomic else nullcontext():
        for row in rows_of(kind, connection):
            write_row(row, connection)
            seen += 1
    assert seen == AUTHORS
