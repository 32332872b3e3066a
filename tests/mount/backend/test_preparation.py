"""OPTIONS["init_command"] and receivers of connection_created, which run for each new connection on every node."""

import logging
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest
from django.http import HttpRequest

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.cursor import _warn_once
from litefs_django.db.current_request import RequestState
from litefs_django.exceptions import NotPrimaryError
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections
from tests.support.library import AUTHORS, INSERT, authors, executed, in_atomic, raw, received
from tests.support.locks import commit_lock, held, writer_lock
from tests.support.node import Node

# From the usual lists for "SQLite in production", with values that suit LiteFS and others that do not.
PRAGMAS = {
    "journal_mode": "WAL",
    "synchronous": "NORMAL",
    "busy_timeout": "5000",
    "mmap_size": "134217728",
    "cache_size": "-64000",
    "temp_store": "MEMORY",
    "journal_size_limit": "27103364",
    "foreign_keys": "ON",
    "secure_delete": "ON",
    "cell_size_check": "ON",
    "trusted_schema": "OFF",
    "page_size": "4096",
    "auto_vacuum": "NONE",
    "locking_mode": "NORMAL",
    "optimize": "0x10002",
}
IGNORED = {
    "wal_autocheckpoint": "0",
    "journal_mode": "DELETE",
    "page_size": "8192",
    "auto_vacuum": "INCREMENTAL",
    "locking_mode": "EXCLUSIVE",
}


def as_init_command(pragmas: dict[str, str]) -> str:
    return "; ".join(f"PRAGMA {name} = {value}" for name, value in pragmas.items())


@pytest.fixture
def library(shared_pair: Cluster, name: str, connection: DatabaseWrapper) -> DatabaseWrapper:
    """A connection to a library on the primary, which the replica has, too."""
    shared_pair.wait_equal(name)
    return connection


@pytest.fixture
def warnings(caplog: pytest.LogCaptureFixture) -> Iterator[pytest.LogCaptureFixture]:
    _warn_once.cache_clear()
    caplog.set_level(logging.WARNING, "litefs_django.db")
    yield caplog
    _warn_once.cache_clear()


def value(connection: DatabaseWrapper, pragma: str) -> object:
    return raw(connection).execute(f"PRAGMA {pragma}").fetchone()[0]


@pytest.mark.usefixtures("library")
def test_the_usual_pragmas(shared_pair: Cluster, name: str, django_connection: DjangoConnections) -> None:
    places: list[tuple[Node, str]] = [(node, name) for node in shared_pair.nodes]
    for node, file in [*places, (shared_pair.primary, f"new-{name}")]:
        connection = django_connection(node, file, alias="usual", init_command=as_init_command(PRAGMAS))
        assert value(connection, "cache_size") == -64000
        assert value(connection, "journal_mode") == "wal"
        if file == name:
            assert authors(connection).count() == AUTHORS
        connection.close()


@pytest.mark.usefixtures("library")
def test_pragmas_that_do_not_suit_litefs_are_ignored(
    shared_pair: Cluster, name: str, django_connection: DjangoConnections
) -> None:
    for node, file in [*((node, name) for node in shared_pair.nodes), (shared_pair.primary, f"new-{name}")]:
        init_command = f"{as_init_command(IGNORED)}; PRAGMA incremental_vacuum; PRAGMA cache_size = -64000"
        connection = django_connection(node, file, alias="ignored", init_command=init_command)
        found = {pragma: value(connection, pragma) for pragma in (*IGNORED, "cache_size")}
        assert found == {
            "wal_autocheckpoint": 1000,
            "journal_mode": "wal",
            "page_size": 4096,
            "auto_vacuum": 0,
            "locking_mode": "normal",
            "cache_size": -64000,
        }
        if node is shared_pair.primary:
            with connection.cursor() as cursor:
                cursor.execute("CREATE TABLE new (x)")
        connection.close()


def test_checkpoints_cannot_be_disabled(library: DatabaseWrapper) -> None:
    with library.cursor() as cursor:
        for pragma in ("wal_autocheckpoint = 0", "wal_autocheckpoint(-1)", "wal_autocheckpoint = off"):
            assert cursor.execute(f"PRAGMA {pragma}").fetchone() == (1000,)
        cursor.execute("PRAGMA wal_autocheckpoint = 500")
    assert value(library, "wal_autocheckpoint") == 500


WRITES: dict[str, Callable[[DatabaseWrapper], object]] = {
    "insert": lambda connection: connection.cursor().execute(INSERT),
    "raw": lambda connection: connection.connection.execute(INSERT),
    "executemany": lambda connection: connection.cursor().executemany(INSERT.replace("'new'", "%s"), [["new"]]),
    "atomic": lambda connection: in_atomic(connection, executed(INSERT)),
    "analyze": lambda connection: connection.cursor().execute("ANALYZE"),
    "user_version": lambda connection: connection.cursor().execute("PRAGMA user_version = 7"),
    "create": lambda connection: connection.cursor().execute("CREATE TABLE new (x)"),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", WRITES)
def test_a_receiver_that_writes(
    shared_pair: Cluster,
    library: DatabaseWrapper,
    name: str,
    django_connection: DjangoConnections,
    warnings: pytest.LogCaptureFixture,
    kind: str,
) -> None:
    """The primary executes the write. The replica can still read, and refuses all later writes."""
    before = shared_pair.primary.position(name)
    with received(WRITES[kind]):
        replica = django_connection(shared_pair.replica, name)
        assert authors(replica).count() == AUTHORS
        assert len(warnings.messages) == 1
        with pytest.raises(NotPrimaryError):
            WRITES[kind](replica)
        assert shared_pair.primary.position(name) == before
        library.close()
        library.ensure_connection()
        assert shared_pair.primary.position(name) != before


def test_init_command_that_writes(
    shared_pair: Cluster, library: DatabaseWrapper, name: str, django_connection: DjangoConnections
) -> None:
    """The statements after it run, too."""
    init_command = f"{INSERT}; CREATE TEMP TABLE scratch (x)"
    replica = django_connection(shared_pair.replica, name, init_command=init_command)
    assert raw(replica).execute("SELECT count(*) FROM cluster_author, scratch").fetchone() == (0,)
    with pytest.raises(NotPrimaryError):
        raw(replica).execute(INSERT)
    assert authors(library).count() == AUTHORS


def test_writes_are_refused_after_a_receiver_has_failed(
    shared_pair: Cluster, library: DatabaseWrapper, name: str, django_connection: DjangoConnections
) -> None:
    replica = django_connection(shared_pair.replica, name)
    with received(lambda connection: 1 / 0), pytest.raises(ZeroDivisionError):
        replica.ensure_connection()
    with pytest.raises(NotPrimaryError):
        replica.cursor().execute(INSERT)
    assert authors(library).count() == AUTHORS


def test_optimize_on_a_replica(
    shared_pair: Cluster, library: DatabaseWrapper, name: str, django_connection: DjangoConnections
) -> None:
    """SQLite runs ANALYZE for tables that the connection has queried and that have no statistics."""
    for node in (shared_pair.replica, shared_pair.primary):
        with django_connection(node, name, alias="optimized").cursor() as cursor:
            cursor.execute("SELECT * FROM cluster_book WHERE title = 'a1' AND author_id = 1").fetchall()
            cursor.execute("PRAGMA optimize")
            cursor.execute("SELECT count(*) FROM sqlite_master WHERE name = 'sqlite_stat1'")
            assert cursor.fetchone() == (node is shared_pair.primary,)


def test_a_new_connection_does_not_wait_for_writers(
    shared_pair: Cluster, library: DatabaseWrapper, name: str, django_connection: DjangoConnections
) -> None:
    """Nor does it count as a write of its request."""
    init_command = (
        "PRAGMA optimize; PRAGMA wal_checkpoint; CREATE TABLE IF NOT EXISTS cluster_author (x); CREATE TEMP TABLE t (x)"
    )
    connection = django_connection(shared_pair.primary, name, timeout=0.1, init_command=init_command)
    with held(writer_lock(library), commit_lock(library)):
        assert authors(connection).count() == AUTHORS
    connection.close()
    with received(WRITES["insert"]), RequestState(HttpRequest()).as_current() as state:
        assert authors(connection).count() == AUTHORS + 1
        assert not state.written
        assert not state.has_written
    with closing(connection):
        connection.cursor()
