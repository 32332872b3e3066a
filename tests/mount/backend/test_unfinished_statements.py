"""SQLite commits nothing while a writing statement of the connection is unfinished. No write may succeed that way."""

import gc
import sqlite3
import weakref
from collections.abc import Iterator

import pytest
from django.db import OperationalError, transaction

from litefs_django.db.backends.sqlite3 import sql_parser
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections
from tests.support.library import raw

WRITE = "UPDATE cluster_author SET name = 'saved' WHERE id = 1"
RETURNING = "UPDATE cluster_author SET name = name RETURNING id"


@pytest.fixture(autouse=True)
def _no_collection() -> Iterator[None]:
    """A collection would free a forgotten cursor. Only a PRAGMA that is not cached reaches the parser."""
    sql_parser.parse_pragma.cache_clear()
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def other(
    connection: DatabaseWrapper, shared_pair: Cluster, name: str, django_connection: DjangoConnections
) -> DatabaseWrapper:
    """A second connection to the library, which sees only what is committed."""
    return django_connection(shared_pair.primary, name, alias="other", timeout=0.1)


def is_saved(other: DatabaseWrapper) -> bool:
    return raw(other).execute("SELECT name FROM cluster_author WHERE id = 1").fetchall() == [("saved",)]


@pytest.mark.parametrize("is_atomic", [False, True])
def test_the_first_write_after_an_init_command(
    other: DatabaseWrapper, shared_pair: Cluster, name: str, django_connection: DjangoConnections, is_atomic: bool
) -> None:
    new = django_connection(shared_pair.primary, name, alias="new", init_command="PRAGMA journal_mode=WAL;")
    if is_atomic:
        with transaction.atomic("new"):
            new.cursor().execute(WRITE)
    else:
        new.cursor().execute(WRITE)
    assert is_saved(other)


@pytest.mark.parametrize("sql", ["PRAGMA journal_mode = wal", "PRAGMA temp.cache_size", "ATTACH ':memory:' AS extra"])
def test_a_forgotten_cursor_is_freed_at_once(connection: DatabaseWrapper, sql: str) -> None:
    cursor = weakref.ref(raw(connection).execute(sql))
    assert cursor() is None


@pytest.mark.parametrize(
    "sql",
    [
        "PRAGMA journal_mode",
        "PRAGMA main.journal_mode = WAL",
        "PRAGMA wal_checkpoint",
        f"EXPLAIN {WRITE}",
        f"EXPLAIN QUERY PLAN {WRITE}",
        RETURNING,
        "SELECT id FROM cluster_author",
    ],
)
def test_a_write_beside_unfetched_rows(connection: DatabaseWrapper, other: DatabaseWrapper, sql: str) -> None:
    unfetched = raw(connection).execute(sql)
    connection.cursor().execute(WRITE)
    assert is_saved(other)
    assert unfetched.fetchall()


@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK"])
def test_unfetched_rows_of_an_earlier_transaction(
    connection: DatabaseWrapper, other: DatabaseWrapper, end: str
) -> None:
    raw(connection).execute("BEGIN")
    unfetched = raw(connection).execute(RETURNING)
    raw(connection).execute(end)
    connection.cursor().execute(WRITE)
    assert is_saved(other)
    assert unfetched.fetchall()


def open_query(connection: sqlite3.Connection) -> sqlite3.Cursor:
    return connection.execute("SELECT * FROM pragma_journal_mode")


def open_blob(connection: sqlite3.Connection) -> sqlite3.Blob:
    connection.execute("BEGIN")
    blob = connection.blobopen("files", "content", 1)
    connection.rollback()
    return blob


@pytest.mark.parametrize("is_blob", [False, True])
def test_a_write_that_would_be_held_back_is_refused(
    connection: DatabaseWrapper, other: DatabaseWrapper, is_blob: bool
) -> None:
    raw(connection).execute("CREATE TABLE files (content)")
    raw(connection).execute("INSERT INTO files VALUES (x'00')")
    unfinished = open_blob(raw(connection)) if is_blob else open_query(raw(connection))
    with pytest.raises(OperationalError, match="unfinished statement"):
        connection.cursor().execute(WRITE)
    unfinished.close()
    assert not is_saved(other)
    connection.cursor().execute(WRITE)
    assert is_saved(other)


def test_a_write_inside_a_write_beside_an_open_query(connection: DatabaseWrapper, other: DatabaseWrapper) -> None:
    database = raw(connection)
    database.create_function("write", 0, lambda: database.execute(WRITE).rowcount)
    unfetched = database.execute("SELECT id FROM cluster_author")
    database.execute("CREATE TABLE counts AS SELECT write()")
    assert is_saved(other)
    assert unfetched.fetchall()
