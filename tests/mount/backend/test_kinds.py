"""Every kind of write on the primary, also while its rows are being read."""

from contextlib import nullcontext

import pytest
from django.db import transaction

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from tests.mount.backend.writes import WRITES
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections
from tests.support.library import AUTHORS
from tests.support.reads import QUERIES, rows_of, write_row

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", [kind for kind in WRITES if kind != "atomic_that_goes_on_reading"])
def test_a_write_is_done(connection: DatabaseWrapper, kind: str) -> None:
    WRITES[kind](connection)


@pytest.mark.parametrize("kind", QUERIES)
@pytest.mark.parametrize("is_atomic", [False, True])
def test_rows_are_written_while_they_are_read(
    shared_pair: Cluster, django_connection: DjangoConnections, kind: str, is_atomic: bool
) -> None:
    connection, seen = django_connection(shared_pair.primary), 0
    with transaction.atomic(using=connection.alias) if is_atomic else nullcontext():
        for row in rows_of(kind, connection):
            write_row(row, connection)
            seen += 1
    assert seen == AUTHORS
    shared_pair.wait_equal()
