"""atomic() in a GET request takes the locks at once, as in any other request."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest
from django.db import transaction
from django.http import HttpRequest

from litefs_django import current_request
from tests.cluster.connections import DjangoConnections, create_tables
from tests.cluster.locks import is_free, writer_lock
from tests.cluster.nodes import StaticCluster

pytestmark = pytest.mark.cluster


def test_writers_wait_for_the_whole_block(static_cluster: StaticCluster, django_connection: DjangoConnections) -> None:
    """Also with a tool that adds a comment to each statement."""
    connection = django_connection(static_cluster.primary)
    create_tables(connection)
    with (
        closing(sqlite3.connect(static_cluster.primary.database(), timeout=0)) as program,
        connection.execute_wrapper(lambda execute, sql, *more: execute(f"/* a */ {sql} /* b */", *more)),
        current_request.track_request(HttpRequest(), skips_cache_writes=False),
        transaction.atomic(connection.alias),
    ):
        assert not is_free(writer_lock(connection))
        with pytest.raises(sqlite3.OperationalError, match="database is locked"):
            program.execute("BEGIN IMMEDIATE")
