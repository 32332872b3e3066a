from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.db import connection
from django.db.backends.signals import connection_created
from django.db.backends.utils import CursorWrapper
from django.db.utils import ConnectionHandler
from django.utils.functional import lazystr
from pytest_django import DjangoDbBlocker

from litefs_django.db.write_detection import may_write
from litefs_django.forwarding.running import other_databases

READS = [
    "SELECT 1",
    "  ( select 1 ) UNION (SELECT 2)",
    "-- a comment\nSELECT 1",
    "/* INSERT INTO a */ SELECT 1 -- DELETE",
    "/* it's */ SELECT 1",
    "-- it's\nSELECT '#', E'a\\'b'",
    "WITH x AS (SELECT 'last update') SELECT * FROM x",
    'WITH x AS (SELECT "update", `delete` FROM a) SELECT * FROM x',
    "WITH x AS (SELECT last_update, a.update FROM a) SELECT * FROM x",
    "SELECT $$INSERT INTO a$$, $tag$DELETE; $$ $tag$",
    "SELECT REPLACE(a, 'b', 'c'), insert (a, 1, 2, 'b') FROM a;",
    "SELECT * FROM a WHERE b = ';' FOR UPDATE",
    "SELECT executed, a.execute FROM a",
    "SELECT * FROM a FOR NO KEY UPDATE OF a SKIP LOCKED",
    "TABLE a",
    "VALUES (1), (2)",
    "SHOW server_version",
    "EXPLAIN (ANALYZE) SELECT 1",
    "DESCRIBE a",
    "DECLARE c NO SCROLL CURSOR WITH HOLD FOR SELECT 1",
    "FETCH FORWARD 10 FROM c",
    "BEGIN",
    "BEGIN IMMEDIATE",
    "START TRANSACTION READ ONLY",
    'SAVEPOINT "s1"',
    "ROLLBACK TO SAVEPOINT s1",
    "PRAGMA table_info(a)",
    "SET search_path = a",
    "SELECT 1; SELECT 2;",
    "-- nothing",
    "",
]
WRITES = [
    "INSERT INTO a VALUES (1)",
    "-- SELECT\nUPDATE a SET b = 1",
    "/* SELECT */ DELETE FROM a",
    "REPLACE INTO a VALUES (1)",
    "WITH x AS (DELETE FROM a RETURNING *) SELECT * FROM x",
    "WITH x AS (SELECT 1) INSERT INTO a SELECT * FROM x",
    "WITH x AS (SELECT 1) UPDATE a SET b = 1",
    "SELECT * INTO b FROM a",
    "SELECT 1; DROP TABLE a",
    "SELECT ';'; TRUNCATE a",
    "SELECT 'a\\'; DELETE FROM a; SELECT '",
    "SELECT 1 # it's\n; DELETE FROM a -- '",
    "/*! INSERT INTO a VALUES (1) */",
    "/*M!100100 DELETE FROM a */",
    "EXPLAIN ANALYZE DELETE FROM a",
    "EXPLAIN ANALYZE EXECUTE prepared",
    "SET NOCOUNT ON EXEC a",
    "CREATE TABLE a (b int)",
    "CALL a()",
    "DO $$ BEGIN DELETE FROM a; END $$",
    "BEGIN a(1); END;",
    "BEGIN a; END;",
    "DECLARE b int; BEGIN a(b); END;",
    "COPY a FROM STDIN",
    "EXECUTE prepared",
    "NOTIFY a",
]


@pytest.fixture
def may_connect(django_db_blocker: DjangoDbBlocker) -> Iterator[None]:
    """Let the test open its own databases. The marker django_db would also replace the one of settings.py."""
    with django_db_blocker.unblock():
        yield


@pytest.mark.usefixtures("may_connect")
def test_execute_wrapper_around_first_query(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The connection opens inside of the block, which must still remove its own wrapper."""
    monkeypatch.setattr(CursorWrapper, "callproc", CursorWrapper.callproc)
    connection = ConnectionHandler({"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "a"}})[
        "default"
    ]

    def block(*args: Any) -> None:
        raise ZeroDivisionError

    other_databases.track_commits()
    try:
        with pytest.raises(ZeroDivisionError), connection.execute_wrapper(block):
            connection.cursor().execute("SELECT 1")
        assert connection.cursor().execute("SELECT 1").fetchone() == (1,)
        assert len(connection.execute_wrappers) == 1
    finally:
        connection_created.disconnect(dispatch_uid=other_databases.__name__)
        connection.close()


@pytest.mark.parametrize("sql", READS)
def test_reads(sql: str) -> None:
    assert not may_write(connection, sql)
    assert not may_write(connection, sql.encode())
    assert not may_write(connection, lazystr(sql))


@pytest.mark.parametrize("sql", WRITES)
def test_writes(sql: str) -> None:
    assert may_write(connection, sql)
    assert may_write(connection, sql.encode())
    assert may_write(connection, lazystr(sql))


def test_query_objects() -> None:
    """psycopg.sql.SQL and Composed are not strings. Their as_string() takes the driver's connection."""

    class Composed:
        def __init__(self, sql: str) -> None:
            self.sql = sql

        def as_string(self, context: object) -> str:
            assert context is connection.connection
            return self.sql

    assert not may_write(connection, Composed("SELECT 1"))
    assert may_write(connection, Composed("DELETE FROM a"))
