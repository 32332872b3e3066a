"""atomic() in a GET request takes the locks at once. ATOMIC_REQUESTS does so only for a write."""

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from django.db import OperationalError, connections, transaction
from django.db.utils import ConnectionHandler
from django.http import HttpRequest
from django.urls import ResolverMatch

from litefs_django.db import current_request
from litefs_django.db.current_request import RequestState
from litefs_django.exceptions import ForwardRequest
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections, create_tables
from tests.support.locks import is_free, writer_lock
from tests.support.node import Node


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


def test_a_view_that_begins_on_a_stale_connection_can_start_again(
    bare_cluster: Cluster, django_connection: DjangoConnections
) -> None:
    connection = django_connection(bare_cluster.primary)
    create_tables(connection)
    connection.settings_dict["ATOMIC_REQUESTS"] = True
    request = HttpRequest()
    request.resolver_match = ResolverMatch(print, (), {})
    with RequestState(request, may_restart=True, only_reads=True).as_current() as state:
        current_request.begin_view(connection.alias)
        connection.reopen()
    assert state.begun_without_lock == {connection.alias}


def race(connection: Any, path: Path, **conditions: bool) -> list[str]:
    """Let another program write between a view's read and its write. Return what happens to each of the two writes."""
    connection.cursor().execute("CREATE TABLE IF NOT EXISTS race (x)")
    connection.settings_dict["ATOMIC_REQUESTS"] = True
    request = HttpRequest()
    request.resolver_match = ResolverMatch(print, (), {})
    outcomes = ["locked", "locked"]
    with closing(sqlite3.connect(path, timeout=0, isolation_level=None)) as program:
        try:
            with RequestState(request, **conditions).as_current() as state, transaction.atomic(connection.alias):
                connection.cursor().execute("SELECT * FROM race").fetchall()
                with suppress(sqlite3.OperationalError):
                    program.execute("INSERT INTO race VALUES (1)")
                    outcomes[0] = "saved"
                connection.cursor().execute("INSERT INTO race VALUES (2)")
            outcomes[1] = "saved"
        except ForwardRequest:
            outcomes[1] = "starts again with the lock" if state.needs_writer_lock else "starts again"
        except OperationalError as error:
            outcomes[1] = str(error).removeprefix("database is ")[: len("locked")]
    return outcomes


@pytest.mark.parametrize(("mode", "of_page"), [(None, ["saved", "locked"]), ("IMMEDIATE", ["locked", "saved"])])
def test_atomic_requests(
    node: Node, django_connection: DjangoConnections, tmp_path: Path, mode: str | None, of_page: list[str]
) -> None:
    options = {"transaction_mode": mode, "init_command": "PRAGMA journal_mode = WAL"}
    stock = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "stock", "OPTIONS": options}
    connections["stock"] = ConnectionHandler({"default": {}, "stock": stock})["stock"]
    try:
        assert race(connections["stock"], tmp_path / "stock") == of_page
    finally:
        connections["stock"].close()
        del connections["stock"]

    connection = django_connection(node, transaction_mode=mode)
    assert race(connection, node.database(), may_restart=True) == of_page
    assert race(connection, node.database(), is_write=True) == ["locked", "saved"]
    in_reads = race(connection, node.database(), may_restart=True, only_reads=True)
    assert in_reads == ["saved", "starts again with the lock"]
    assert race(connection, node.database(), only_reads=True) == of_page, "a middleware has written"
