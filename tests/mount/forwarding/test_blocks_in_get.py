"""atomic() in a GET request takes the locks at once, and runs its hooks, as in any other request."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from unittest.mock import Mock

import pytest
from django.db import transaction
from django.http import HttpRequest
from django.urls import ResolverMatch

from litefs_django.db import current_request
from litefs_django.db.current_request import RequestState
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
        RequestState(HttpRequest()).as_current(),
        transaction.atomic(connection.alias),
    ):
        assert not is_free(writer_lock(connection))
        with pytest.raises(sqlite3.OperationalError, match="database is locked"):
            program.execute("BEGIN IMMEDIATE")


def test_the_hooks_of_a_write_are_never_skipped(bare_cluster: Cluster, django_connection: DjangoConnections) -> None:
    """The earlier attempts have seen other data, and found nothing to change."""
    connection = django_connection(bare_cluster.primary)
    create_tables(connection)
    hook = Mock()
    with RequestState(HttpRequest()).as_current() as state:
        for sql, calls in [("SELECT 1", 1), ("SELECT 1", 1), ("CREATE TABLE changed (x)", 2)]:
            state.side_effects.begin_attempt()
            with transaction.atomic(connection.alias), connection.cursor() as cursor:
                cursor.execute(sql)
                connection.on_commit(hook)
            assert hook.call_count == calls


def test_a_view_that_begins_on_a_stale_connection_can_start_again(
    bare_cluster: Cluster, django_connection: DjangoConnections
) -> None:
    connection = django_connection(bare_cluster.primary)
    create_tables(connection)
    connection.settings_dict["ATOMIC_REQUESTS"] = True
    request = HttpRequest()
    request.resolver_match = ResolverMatch(print, (), {})
    with RequestState(request).as_current() as state:
        current_request.begin_view(connection.alias)
        connection.reopen()
    assert state.begun_without_lock == {connection.alias}


@pytest.mark.parametrize("mode", [None, "IMMEDIATE"])
def test_a_view_that_cannot_start_again_follows_the_transaction_mode(
    bare_cluster: Cluster, django_connection: DjangoConnections, mode: str | None
) -> None:
    """A middleware has written. With IMMEDIATE, no other writer can make the view's write fail on one machine."""
    connection = django_connection(bare_cluster.primary, transaction_mode=mode)
    connection.ensure_connection()
    connection.settings_dict["ATOMIC_REQUESTS"] = True
    request = HttpRequest()
    request.resolver_match = ResolverMatch(print, (), {}, route="after a middleware")
    with RequestState(request).as_current() as state:
        state.has_written = True
        with transaction.atomic(connection.alias):
            assert is_free(writer_lock(connection)) == (mode is None)
