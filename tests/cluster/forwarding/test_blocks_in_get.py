"""atomic() in a GET request takes the writer lock at once, and SQLite's write lock at its first write."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path

import pytest
from django.conf import settings
from django.db import transaction
from django.http import HttpRequest

from litefs_django import current_request
from litefs_django.exceptions import ForwardRequest
from tests.cluster.connections import DjangoConnections, create_tables
from tests.cluster.forwarding.conftest import StartSite
from tests.cluster.forwarding.test_errors import Meanwhile
from tests.cluster.locks import is_free, writer_lock
from tests.cluster.models import Author
from tests.cluster.nodes import StaticCluster
from tests.machine import wait_until

pytestmark = pytest.mark.cluster

_WRITE = "INSERT INTO cluster_author (name) VALUES ('foreign')"


@pytest.fixture
def program(static_cluster: StaticCluster) -> Iterator[sqlite3.Connection]:
    """A connection without the backend."""
    with closing(sqlite3.connect(static_cluster.primary.database(), timeout=0, isolation_level=None)) as connection:
        yield connection


def test_another_program_commits(
    start_site: StartSite, server: str, static_cluster: StaticCluster, tmp_path: Path
) -> None:
    primary, go_on = start_site(server).primary, tmp_path / "go_on"
    request = Meanwhile(partial(primary.fetch, "GET", f"/begun/atomic/?name=own&until={go_on}"))
    wait_until(lambda: "ran own" in primary.output(), "the view has read")
    try:
        with closing(sqlite3.connect(static_cluster.primary.database(), isolation_level=None)) as program:
            program.execute(_WRITE)
    finally:
        go_on.touch()
    assert request.result().status == 200
    assert primary.output().count("ran own\n") == 2
    assert sorted(primary.fetch("GET", "/authors/").json["names"]) == ["foreign", "own"]


def test_another_program_is_in_a_transaction(
    static_cluster: StaticCluster, django_connection: DjangoConnections, program: sqlite3.Connection
) -> None:
    connection = django_connection(static_cluster.primary)
    create_tables(connection)
    authors = Author.objects.using(connection.alias)

    @transaction.atomic(connection.alias)
    def view() -> None:
        assert not authors.exists()
        assert not is_free(writer_lock(connection))
        program.executescript(f"BEGIN; {_WRITE}")
        authors.create(name="own")

    with current_request.track_request(HttpRequest(), skips_cache_writes=False) as state, pytest.raises(ForwardRequest):
        view()
    program.commit()
    assert (state.reason, state.has_written) == (current_request.StopReason.STALE_SNAPSHOT, False)
    assert [author.name for author in authors.all()] == ["foreign"]


@pytest.mark.parametrize("why", ["POST", "has written", "transaction_mode", "handles errors", "two databases"])
def test_other_programs_wait_for_the_whole_block(
    static_cluster: StaticCluster,
    django_connection: DjangoConnections,
    program: sqlite3.Connection,
    monkeypatch: pytest.MonkeyPatch,
    why: str,
) -> None:
    options = {"transaction_mode": "IMMEDIATE"} if why == "transaction_mode" else {}
    connection = django_connection(static_cluster.primary, **options)
    create_tables(connection)
    if why == "two databases":
        monkeypatch.setitem(settings.DATABASES, "second", {})
    with current_request.track_request(None if why == "POST" else HttpRequest(), skips_cache_writes=False) as state:
        state.has_written = why == "has written"
        with (
            current_request.without_forwarding() if why == "handles errors" else nullcontext(),
            transaction.atomic(connection.alias),
            pytest.raises(sqlite3.OperationalError, match="database is locked"),
        ):
            program.execute(_WRITE)
