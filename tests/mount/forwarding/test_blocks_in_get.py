"""atomic() in a GET request takes the locks at once, as in any other request."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest
from django.db import transaction
from django.http import HttpRequest

from litefs_django import current_request
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections, create_tables
from tests.support.locks import is_free, writer_lock


def test_writers_wait_for_the_whole_block(bare_cluster: Cluster, django_connection: DjangoConnections) -> None:
    """Also with a tool that adds a comment to each statement."""
    connection = django_connection(bare_cluster.primary)
    create_tables(connection)
    with (
        closing(sqlite3.connect(bare_cluster.primary.database(), timeout=0)) as program,
        connection.execute_wrapper(lambda execute, sql, *more: execute(f"/* a */ {sql} /* b */", *more)),
        current_request.track_request(HttpRequest(), skips_optional_writes=False),
        transaction.atomic(connection.alias),
    ):
        assert not is_free(writer_lock(connection))
        with pytest.raises(sqlite3.OperationalError, match="database is locked"):
            program.execute("BEGIN IMMEDIATE")
