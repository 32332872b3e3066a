"""Connections that stay open between requests behave like new ones."""

import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any
from unittest.mock import patch
from weakref import ref

import pytest
from django.db import ProgrammingError, transaction
from django.db.backends.signals import connection_created

from litefs_django.db.backends.sqlite3 import pool
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.reading import read_lock
from tests.support.connections import DjangoConnections, open_connection, run_python
from tests.support.library import authors, make_library, raw, received
from tests.support.machine import wait_until
from tests.support.node import Node
from tests.support.plain import write
from tests.support.supervisor import Supervisor


@pytest.fixture
def supervisor(node: Node, monkeypatch: pytest.MonkeyPatch) -> Iterator[Supervisor]:
    """This process is the node's server."""
    with Supervisor(node) as supervisor:
        monkeypatch.setattr(read_lock, "_serving", {os.getpid()})
        yield supervisor
        pool.close_unused()


@pytest.fixture
def connection(node: Node, supervisor: Supervisor, django_connection: DjangoConnections) -> DatabaseWrapper:
    connection = django_connection(node)
    make_library(connection)
    connection.close()  # creating tables has customized it
    assert authors(connection).exists()
    return connection


def test_the_next_request_uses_the_same_connection(connection: DatabaseWrapper) -> None:
    first = ref(raw(connection))
    authors(connection).create(name="new")
    connection.close_if_unusable_or_obsolete()
    assert connection.connection is None
    assert raw(connection) is first()
    cursor = raw(connection).execute("SELECT last_insert_rowid(), changes(), total_changes()")
    assert (cursor.fetchall(), cursor.lastrowid, raw(connection).total_changes) == ([(0, 0, 0)], 0, 0)
    assert len(raw(connection).execute("PRAGMA database_list").fetchall()) == 1
    assert authors(connection).filter(name="new").exists()


@pytest.mark.parametrize(
    "sql",
    ["PRAGMA optimize(0)", "PRAGMA wal_checkpoint(PASSIVE)", "PRAGMA user_version", "EXPLAIN QUERY PLAN SELECT 1"],
)
def test_a_statement_that_changes_no_setting_allows_reuse(connection: DatabaseWrapper, sql: str) -> None:
    first = ref(raw(connection))
    execute(sql)(connection)
    assert not connection.connection.setup.is_custom
    connection.close()
    assert raw(connection) is first()


@pytest.mark.parametrize("keep", [raw, lambda connection: raw(connection).cursor()], ids=["connection", "cursor"])
def test_what_the_site_keeps_is_closed(connection: DatabaseWrapper, keep: Callable[[DatabaseWrapper], Any]) -> None:
    kept = keep(connection)
    connection.close()
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        kept.execute("SELECT 1")


def test_new_statistics_are_used(connection: DatabaseWrapper, node: Node) -> None:
    query = "SELECT * FROM cluster_book WHERE title = '1' AND author_id = 1"
    for change, index in (("title = id, author_id = 1", "title"), ("title = 1, author_id = id", "cluster_book_author")):
        execute(query)(connection)
        connection.close()
        write(node, f"UPDATE cluster_book SET {change}")
        write(node, "ANALYZE")
        assert f"INDEX {index}" in raw(connection).execute(f"EXPLAIN QUERY PLAN {query}").fetchone()[3]
        connection.close()


def test_the_schema_is_compared_only_after_a_commit(connection: DatabaseWrapper, node: Node) -> None:
    calls: list[None] = []
    with patch.object(pool, "_read_schema", counted(pool._read_schema, calls)):
        for commits in (1, 2):
            write(node, f"UPDATE cluster_book SET title = {commits}")
            for _ in range(3):
                connection.close()
                assert authors(connection).exists()
            assert len(calls) == commits


def counted(function: Callable[..., Any], calls: list[None]) -> Callable[..., Any]:
    """A Mock would refer to the connection, and so keep it out of the pool."""

    def call(*args: Any) -> Any:
        calls.append(None)
        return function(*args)

    return call


def test_each_thread_finds_a_connection_until_the_site_is_idle(
    connection: DatabaseWrapper, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    crowd = [open_connection(node, alias="crowd") for _ in range(16)]
    roles = [raw(each).role for each in crowd]
    for each in crowd:
        each.close()
    assert not any(role.connection.is_closed for role in roles)
    monkeypatch.setattr(pool, "_MAX_IDLE", 0)
    wait_until(lambda: all(role.connection.is_closed for role in roles[:-1]), "the watcher has closed the others")
    assert not roles[-1].connection.is_closed


def test_other_options_get_another_connection(connection: DatabaseWrapper) -> None:
    connection.close()
    connection.settings_dict["OPTIONS"]["init_command"] = "PRAGMA case_sensitive_like = ON"
    first = ref(raw(connection))
    connection.close()
    assert raw(connection) is first()
    assert not authors(connection).filter(name__startswith="A").exists()


def test_connections_to_many_files_do_not_pile_up(connection: DatabaseWrapper, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "_MAX_DATABASES", 2)
    connection.close()
    for tenant in range(4):
        connection.settings_dict["NAME"] = f"{tenant}.sqlite3"
        connection.ensure_connection()
        connection.close()
    files = [entry.connection.database_file.path.stem for entries in pool._unused.values() for entry in entries]
    assert files == ["2", "3"]


def execute(sql: str) -> Callable[[DatabaseWrapper], object]:
    return lambda connection: connection.cursor().execute(sql)


def other_database() -> bytes:
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("CREATE TABLE other (a)")
        return connection.serialize()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("customize", "is_customized"),
    [
        (execute("PRAGMA foreign_keys = OFF"), lambda raw: not raw.execute("PRAGMA foreign_keys").fetchone()[0]),
        (
            execute("CREATE TEMP TABLE t (a)"),
            lambda raw: raw.execute("SELECT * FROM temp.sqlite_master").fetchone(),
        ),
        (execute("ATTACH ':memory:' AS other"), lambda raw: len(raw.execute("PRAGMA database_list").fetchall()) > 1),
        (
            lambda connection: raw(connection).create_function("user", 0, lambda: "ann"),
            lambda raw: raw.execute("SELECT count(*) FROM pragma_function_list WHERE name = 'user'").fetchone()[0],
        ),
        (lambda connection: setattr(raw(connection), "row_factory", dict), lambda raw: raw.row_factory),
        (lambda connection: raw(connection).execute("BEGIN"), lambda raw: raw.in_transaction),
        (
            lambda connection: raw(connection).deserialize(other_database()),
            lambda raw: raw.execute("SELECT name FROM sqlite_master").fetchall() == [("other",)],
        ),
        (
            # As after an exception of a signal handler.
            lambda connection: raw(connection).transaction.locks.take_writer_lock(lambda: False),
            lambda raw: raw.transaction.locks.has_writer_lock,
        ),
    ],
    ids=["pragma", "temporary-table", "attach", "function", "row-factory", "transaction", "deserialize", "writer-lock"],
)
def test_the_next_request_does_not_see_what_the_last_one_changed(
    connection: DatabaseWrapper, customize: Callable[[DatabaseWrapper], object], is_customized: Callable[[object], bool]
) -> None:
    customize(connection)
    assert is_customized(raw(connection))
    connection.close()
    assert authors(connection).exists()
    assert not is_customized(raw(connection))


def test_rows_of_a_temporary_table_from_init_command_are_not_kept(connection: DatabaseWrapper) -> None:
    connection.close()
    pool.close_unused()
    connection.settings_dict["OPTIONS"]["init_command"] = "CREATE TEMP TABLE scratch (name)"
    for _ in range(2):
        assert not raw(connection).execute("SELECT * FROM scratch").fetchall()
        execute("INSERT INTO scratch VALUES ('ann')")(connection)
        connection.close()


def test_an_open_blob_does_not_block_the_next_request(connection: DatabaseWrapper) -> None:
    first = ref(raw(connection))
    _blob = raw(connection).blobopen("cluster_author", "name", 1, readonly=True)
    connection.close()
    assert raw(connection) is not first()


def test_authorizer_from_a_receiver_of_connection_created(connection: DatabaseWrapper) -> None:
    def allow_reads(connection: DatabaseWrapper) -> None:
        reads = {sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ}
        raw(connection).set_authorizer(lambda action, *_: sqlite3.SQLITE_OK if action in reads else sqlite3.SQLITE_DENY)

    connection.close()
    pool.close_unused()
    with received(allow_reads):
        assert authors(connection).exists()


def test_an_open_cursor_does_not_block_the_next_request(connection: DatabaseWrapper) -> None:
    """It would keep a read transaction open, and replication would wait for it."""
    first = ref(raw(connection))
    cursor = connection.cursor()
    cursor.execute("SELECT name FROM cluster_author")
    cursor.fetchone()
    connection.close()
    assert authors(connection).exists()
    assert raw(connection) is not first()


def test_litefs_restarts_between_requests(connection: DatabaseWrapper, supervisor: Supervisor) -> None:
    connection.close()
    supervisor.kill()
    supervisor.start()
    authors(connection).create(name="new")
    assert authors(connection).filter(name="new").exists()


@pytest.mark.parametrize(
    ("customize", "query", "is_reused"),
    [
        (execute("PRAGMA cache_size = 123"), "PRAGMA cache_size", True),
        (execute("pragma main.foreign_keys(0)"), "PRAGMA foreign_keys", True),
        (execute("PRAGMA temp_store = MEMORY"), "PRAGMA temp_store", True),
        (execute("PRAGMA case_sensitive_like = ON"), "SELECT 'a' LIKE 'A'", False),
        (execute("ATTACH ':memory:' AS other"), "PRAGMA database_list", False),
        (lambda connection: raw(connection).create_function("lower", 1, str), "SELECT lower('A')", False),
    ],
)
def test_a_receiver_changes_only_one_connection(
    connection: DatabaseWrapper, customize: Callable[[DatabaseWrapper], object], query: str, is_reused: bool
) -> None:
    def receive(connection: DatabaseWrapper, **kwargs: object) -> None:
        connection_created.disconnect(receive)
        customize(connection)

    usual = raw(connection).execute(query).fetchall()
    connection.close()
    connection_created.connect(receive)
    first = ref(raw(connection))
    assert sqlite3.Cursor(raw(connection)).execute(query).fetchall() != usual
    connection.close()
    assert (raw(connection) is first(), raw(connection).execute(query).fetchall()) == (is_reused, usual)


FORKS = """
import ctypes, os
from django.db import connection
from litefs_django.db.backends.sqlite3.reading import read_lock
connection.settings_dict["CONN_MAX_AGE"] = None
connection.ensure_connection()
first = connection.connection
child = ctypes.PyDLL(None).fork()
if child == 0:
    read_lock._serving.add(os.getpid())
    connection.close_if_unusable_or_obsolete()
    connection.ensure_connection()
    os._exit(connection.connection is first)
print(os.waitpid(child, 0)[1])
connection.cursor().execute("CREATE TABLE after_the_fork (a)")
"""


def test_child_process_opens_a_connection_of_its_own(node: Node, supervisor: Supervisor) -> None:
    """uWSGI and `gunicorn --preload` fork after importing the project, which may have opened one.

    This runs in a new process: such a fork hangs if one of pytest's threads is waiting for the GIL.
    """
    assert run_python(node, FORKS) == "0\n"


def test_close_in_atomic_block(connection: DatabaseWrapper) -> None:
    """Django still refers to the connection, which no other request may use then."""
    with transaction.atomic(connection.alias):
        execute("ROLLBACK")(connection)
        connection.close()
        transaction.set_rollback(False, connection.alias)
        with pytest.raises(ProgrammingError, match="closed"):
            authors(connection).exists()
