"""Cursors and connections accept and return the same as those of sqlite3, on the primary and on a replica."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections
from tests.support.library import raw
from tests.support.locks import commit_lock, held

NAMES = "SELECT name FROM cluster_author ORDER BY id"
RETURNING = "UPDATE cluster_author SET name = name RETURNING name"


@pytest.fixture
def primary(shared_pair: Cluster, django_connection: DjangoConnections) -> DatabaseWrapper:
    return django_connection(shared_pair.primary, timeout=0.1)


@pytest.fixture
def replica(shared_pair: Cluster, django_connection: DjangoConnections) -> DatabaseWrapper:
    return django_connection(shared_pair.replica)


@pytest.fixture
def plain(primary: DatabaseWrapper) -> Iterator[sqlite3.Connection]:
    """A copy of the library in memory, opened with sqlite3."""
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        raw(primary).backup(connection)
        yield connection


def fetched_with(sql: str) -> Callable[[sqlite3.Connection], object]:
    """Return a function that fetches the rows of a query in every way."""

    def fetch(connection: sqlite3.Connection) -> object:
        cursor = connection.cursor()
        cursor.arraysize = 2
        cursor.execute(sql)
        rows = [cursor.fetchone(), cursor.fetchmany(), cursor.fetchmany(3), cursor.fetchmany(size=1), next(cursor)]
        cursor.arraysize = 3
        rows += [cursor.fetchmany(), cursor.fetchmany(size=1000), cursor.fetchall()]
        return rows

    return fetch


def closed_while_reading(sql: str) -> Callable[[sqlite3.Connection], object]:
    def read(connection: sqlite3.Connection) -> object:
        cursor = connection.execute(sql)
        first = next(cursor)
        cursor.close()
        with pytest.raises(sqlite3.ProgrammingError) as caught:
            next(cursor)
        return first, str(caught.value)

    return read


def with_factories(sql: str) -> Callable[[sqlite3.Connection], object]:
    def fetch(connection: sqlite3.Connection) -> object:
        connection.row_factory, connection.text_factory = sqlite3.Row, bytes
        row = connection.execute(sql).fetchone()
        connection.row_factory, connection.text_factory = None, str
        return dict(row)

    return fetch


def with_cursor_factory(connection: sqlite3.Connection) -> object:
    kind = type(connection.cursor())

    def factory(connection: Any) -> sqlite3.Cursor:
        cursor = kind(connection)
        cursor.row_factory = lambda cursor, row: row[0]
        return cursor

    return connection.cursor(factory).execute(NAMES).fetchone()


def with_functions(connection: sqlite3.Connection) -> object:
    connection.create_function("twice", 1, lambda text: text * 2, deterministic=True)
    connection.create_collation("reverse", lambda a, b: (a < b) - (a > b))
    return connection.execute("SELECT twice(name) FROM cluster_author ORDER BY name COLLATE reverse").fetchone()


def backed_up(connection: sqlite3.Connection) -> object:
    steps = []
    with closing(sqlite3.connect(":memory:")) as target:
        connection.backup(target=target, pages=1000, progress=lambda *step: steps.append(step), name="main", sleep=0.1)
        return steps, target.execute(NAMES).fetchall()


def in_a_with_block(connection: sqlite3.Connection) -> object:
    with connection as entered:
        return entered is connection, entered.execute("SELECT :a, :b", {"a": 1, "b": 2}).fetchone()


READS: dict[str, Callable[[sqlite3.Connection], object]] = {
    "select": fetched_with(NAMES),
    "comment": fetched_with(f"-- names\n{NAMES}"),
    "with": fetched_with(f"WITH names AS ({NAMES}) SELECT * FROM names"),
    "values": fetched_with("VALUES (1), (2), (3), (4), (5), (6), (7), (8), (9), (10), (11), (12), (13), (14), (15)"),
    "explain": lambda c: c.execute(f"EXPLAIN QUERY PLAN {NAMES}").fetchall(),
    "pragma": fetched_with("PRAGMA pragma_list"),
    "closed": closed_while_reading(NAMES),
    "factories": with_factories(NAMES),
    "factories, with": with_factories(f"WITH names AS ({NAMES}) SELECT * FROM names"),
    "factories, pragma": with_factories("PRAGMA encoding"),
    "cursor factory": with_cursor_factory,
    "functions": with_functions,
    "backup": backed_up,
    "with block": in_a_with_block,
    "parameters": lambda c: c.execute("WITH given AS (SELECT ?2, ?1) SELECT * FROM given", (1, 2)).fetchone(),
    "named": lambda c: c.execute("WITH given AS (SELECT :a) SELECT * FROM given", {"a": 1}).fetchone(),
    "iterdump": lambda c: list(c.iterdump()),
    "blob": lambda c: c.blobopen("cluster_author", "name", 1, readonly=True, name="main").read(),
    "script": lambda c: c.executescript("SELECT 1; SELECT 2").fetchone(),
    "no rows": lambda c: (c.cursor().fetchone(), c.cursor().fetchmany(size=2), c.execute("-- nothing").fetchall()),
}
WRITES = {
    "returning": fetched_with(RETURNING),
    "closed": closed_while_reading(RETURNING),
    "factories": with_factories(RETURNING),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", READS)
def test_a_read_gives_the_same(
    plain: sqlite3.Connection, primary: DatabaseWrapper, replica: DatabaseWrapper, kind: str
) -> None:
    expected = READS[kind](plain)
    assert READS[kind](raw(primary)) == expected
    assert READS[kind](raw(replica)) == expected


@pytest.mark.parametrize("kind", WRITES)
def test_a_write_gives_the_same(plain: sqlite3.Connection, primary: DatabaseWrapper, kind: str) -> None:
    assert WRITES[kind](raw(primary)) == WRITES[kind](plain)


@pytest.mark.parametrize("text_factory", [str, bytes])
def test_a_write_that_begins_with_with_takes_the_locks(
    primary: DatabaseWrapper, text_factory: type[str | bytes]
) -> None:
    raw(primary).text_factory = text_factory
    sql = f"WITH some AS (SELECT {text_factory is str}) UPDATE cluster_author SET name = name WHERE id IN some"
    for ending in ("", " RETURNING id"):
        with held(commit_lock(primary)), pytest.raises(sqlite3.OperationalError, match="database is locked"):
            raw(primary).execute(sql + ending)


@pytest.mark.parametrize("beginning", ["", "/* ( */ ", "WITH one AS (SELECT 1) ", "EXPLAIN QUERY PLAN "])
def test_rows_are_fetched_as_they_are_needed(
    primary: DatabaseWrapper, replica: DatabaseWrapper, beginning: str
) -> None:
    for connection in (primary, replica):
        computed: list[int] = []
        raw(connection).create_function("compute", 1, computed.append)
        with connection.cursor() as cursor:
            cursor.execute(f"{beginning}SELECT compute(id) FROM cluster_author")
            cursor.fetchone()
            assert len(computed) <= 2


def test_a_long_script(primary: DatabaseWrapper) -> None:
    text = "a;b" * 300_000
    script = f"CREATE TEMP TABLE long (text); INSERT INTO long VALUES ('{text}'); /* {text} */ SELECT 1;"
    raw(primary).executescript(script)
    assert raw(primary).execute("SELECT text FROM long").fetchone() == (text,)


@pytest.mark.parametrize("sql", [NAMES, "UPDATE cluster_author SET name = name"])
def test_close_ends_the_transaction_although_a_cursor_remains(
    shared_pair: Cluster, django_connection: DjangoConnections, primary: DatabaseWrapper, sql: str
) -> None:
    """The traceback of a failed statement refers to its cursor until the next garbage collection."""
    closed = raw(django_connection(shared_pair.primary, alias="closed"))
    closed.execute("BEGIN IMMEDIATE")
    cursor = closed.execute(sql)
    closed.close()
    raw(primary).executescript("BEGIN IMMEDIATE; ROLLBACK")
    with pytest.raises(sqlite3.ProgrammingError):
        cursor.fetchone()
