"""A second database on a real PostgreSQL server."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.utils import ConnectionHandler
from pytest_django import DjangoDbBlocker

from litefs_django.db import write_detection
from tests.benchmarks.postgresql import postgresql

pytest.importorskip("psycopg")

PREPARE = """
    CREATE TABLE kept (a int);
    CREATE FUNCTION writes() RETURNS int LANGUAGE sql AS 'INSERT INTO kept VALUES (1) RETURNING a';
    CREATE FUNCTION reads() RETURNS int STABLE LANGUAGE sql AS 'SELECT 1';
    CREATE ROLE restricted LOGIN;
    REVOKE SELECT ON pg_proc FROM PUBLIC;
"""


@contextmanager
def connect(database: dict[str, Any], alias: str) -> Iterator[BaseDatabaseWrapper]:
    connection = ConnectionHandler({"default": {}, alias: database})[alias]
    connection.ensure_connection()
    try:
        yield connection
    finally:
        connection.close()


def test_functions(monkeypatch: pytest.MonkeyPatch, django_db_blocker: DjangoDbBlocker) -> None:
    monkeypatch.setattr(write_detection, "_writing_functions", {})
    with django_db_blocker.unblock(), postgresql() as database:
        if database is None:
            pytest.skip("PostgreSQL is not installed")
        with connect(database, "other") as connection:
            connection.cursor().execute(PREPARE)
            write_detection.find_writing_functions(connection)
            assert write_detection.may_write(connection, "SELECT Writes()")
            assert write_detection.may_write(connection, 'SELECT public."writes" ()')
            assert not write_detection.may_write(connection, "SELECT reads(), count(*), 'writes' FROM kept")
        # A user who may not read the list can still run queries, also in transactions.
        with connect({**database, "USER": "restricted"}, "restricted") as connection:
            for is_autocommit in (False, True):
                connection.set_autocommit(is_autocommit)
                write_detection.find_writing_functions(connection)
                assert not write_detection.may_write(connection, "SELECT count(1)")
                assert connection.cursor().execute("SELECT count(1)").fetchone() == (1,)
                connection.rollback()
