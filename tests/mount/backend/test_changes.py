"""LiteFS changes a database under open connections (the backend's DESIGN.md, "What remembers the old database")."""

import os
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any
from unittest.mock import Mock

import pytest
from django.db import OperationalError, transaction

from litefs_django.db.backends.sqlite3 import pool
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.connection import GuardedConnection
from litefs_django.db.backends.sqlite3.reading import read_lock
from litefs_django.db.backends.sqlite3.watcher import Watcher, get_watcher
from litefs_django.ipc.node_file import NodeFileLeaseWriter
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections, run_python
from tests.support.library import query, raw
from tests.support.machine import wait_until
from tests.support.node import Node
from tests.support.supervisor import Supervisor


def write(node: Node, *statements: str) -> None:
    with closing(sqlite3.connect(node.database(), isolation_level=None, timeout=30)) as connection:
        connection.executescript(";".join(statements))


def table(name: str) -> str:
    return f"CREATE TABLE {name} AS SELECT '{name}' AS name"


@pytest.fixture
def unwatched(monkeypatch: pytest.MonkeyPatch) -> None:
    """The connection is used before the watcher's next check."""
    monkeypatch.setattr(Watcher, "check", lambda watcher: None)


@contextmanager
def serving(node: Node) -> Iterator[None]:
    """Let this process keep connections and the read lock, as a server does."""
    with Supervisor(node), pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(read_lock, "_serving", {os.getpid()})
        yield
        pool.close_unused()


# Snapshots.


def diverge(pair: Cluster, mode: str = "WAL", further: int = 0) -> Callable[[], None]:
    """Create the tables `a` and `b`. Return a function that replaces them by a history with the opposite order."""
    primary = pair.primary

    def restart_with(name: str) -> None:
        primary.stop()
        shutil.rmtree(primary.data)
        (pair.directory / name).rename(primary.data)
        primary.start()
        pair.wait_for(primary.is_primary, "it is the primary")
        pair.wait_equal()

    write(primary, f"PRAGMA journal_mode = {mode}", table("other"))
    shutil.copytree(primary.data, pair.directory / "common")
    write(primary, table("b"), table("a"), *["INSERT INTO other VALUES (zeroblob(9000))"] * further)
    shutil.copytree(primary.data, pair.directory / "opposite")
    restart_with("common")
    write(primary, table("a"), table("b"))
    pair.wait_equal()
    return lambda: restart_with("opposite")


@pytest.mark.slow
@pytest.mark.usefixtures("unwatched")
@pytest.mark.parametrize(("mode", "further"), [("WAL", 0), ("WAL", 1), ("WAL", 30), ("DELETE", 0), ("DELETE", 1)])
def test_a_snapshot(pair: Cluster, django_connection: DjangoConnections, mode: str, further: int) -> None:
    """With one further transaction, the position moves as if there had been no snapshot."""
    replace_history = diverge(pair, mode, further)
    with serving(pair.replica):
        single, atomic, pooled = (django_connection(pair.replica, alias=alias) for alias in "123")
        for connection in (single, atomic, pooled):
            assert query(connection, "SELECT * FROM a") == [("a",)]
        pooled.close()
        replace_history()
        assert query(single, "SELECT * FROM a") == [("a",)]
        with transaction.atomic(using=atomic.alias):
            assert query(atomic, "SELECT * FROM a") == [("a",)]
        assert raw(pooled).execute("SELECT * FROM a").fetchall() == [("a",)]
        assert query(single, "PRAGMA integrity_check") == [("ok",)]


@pytest.mark.usefixtures("unwatched")
def test_a_snapshot_just_before_a_read(
    pair: Cluster, django_connection: DjangoConnections, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The read has passed all earlier checks, as one that waits for LiteFS's lock has."""
    steps = [diverge(pair)]
    connection = django_connection(pair.replica)
    assert query(connection, "SELECT * FROM a") == [("a",)]
    monkeypatch.setattr(GuardedConnection, "prepare_read", lambda *_: steps and steps.pop()())
    assert query(connection, "SELECT * FROM a") == [("a",)]
    assert not steps


def read_blob(connection: sqlite3.Connection) -> None:
    connection.blobopen("a", "name", 1, readonly=True).close()


def copy(connection: sqlite3.Connection) -> None:
    with closing(sqlite3.connect(":memory:")) as target:
        connection.backup(target)


@pytest.mark.slow
@pytest.mark.usefixtures("unwatched")
@pytest.mark.parametrize("read", [read_blob, copy, GuardedConnection.serialize])
def test_a_snapshot_just_before_a_read_without_sql(
    pair: Cluster, django_connection: DjangoConnections, monkeypatch: pytest.MonkeyPatch, read: Any
) -> None:
    replace_history = diverge(pair)
    connection = django_connection(pair.replica)
    read(raw(connection))
    checks = iter([replace_history, connection.connection.raise_if_replaced])
    with monkeypatch.context() as patch:
        patch.setattr(GuardedConnection, "raise_if_replaced", lambda _: next(checks)())
        with pytest.raises(sqlite3.OperationalError, match="replaced the database"):
            read(connection.connection)
    assert query(connection, "SELECT * FROM a") == [("a",)]


def test_a_snapshot_after_begin(pair: Cluster, django_connection: DjangoConnections) -> None:
    replace_history = diverge(pair)
    connection = django_connection(pair.replica)
    assert query(connection, "SELECT * FROM a") == [("a",)]
    with pytest.raises(OperationalError, match="replaced the database"), transaction.atomic(connection.alias):  # noqa: PT012
        replace_history()
        query(connection, "SELECT * FROM a")
    assert query(connection, "SELECT * FROM a") == [("a",)]


@pytest.mark.usefixtures("unwatched")
def test_each_transaction_is_checked(pair: Cluster, django_connection: DjangoConnections) -> None:
    replace_history = diverge(pair)
    connection = django_connection(pair.replica)
    with transaction.atomic(connection.alias):
        assert query(connection, "SELECT * FROM a") == [("a",)]
    query(connection, "BEGIN")
    replace_history()
    with pytest.raises(OperationalError, match="replaced the database"):
        query(connection, "SELECT * FROM a")


def test_a_snapshot_closes_idle_connections(pair: Cluster, django_connection: DjangoConnections) -> None:
    replace_history = diverge(pair)
    connection = django_connection(pair.replica)
    connection.disable_constraint_checking()
    connection.set_autocommit(False)
    replace_history()
    pair.wait_for(lambda: connection.connection.is_closed, "the connection is closed")
    assert raw(connection).execute("SELECT * FROM a, pragma_foreign_keys").fetchall() == [("a", 0)]
    assert not connection.get_autocommit()


# Changes of the role. `tests/cluster/test_roles.py` has real ones, but cannot delay the supervisor's count.


def lose_and_regain_role(supervisor: Supervisor, connection: DatabaseWrapper) -> None:
    for is_primary in (True, False, True):
        supervisor.node_file.set_role(is_primary=is_primary)
    get_watcher(connection.get_litefs_settings()).check()
    wait_until(lambda: connection.connection.is_closed, "the connection is closed")


@pytest.mark.parametrize("autocommit", [True, False])
def test_a_closed_connection_rolls_back(node: Node, django_connection: DjangoConnections, autocommit: bool) -> None:
    with Supervisor(node) as supervisor:
        connection = django_connection(node)
        query(connection, table("a"))
        with raw(connection).blobopen("a", "name", 1, readonly=True) as blob:
            assert blob.read() == b"a"
        connection.set_autocommit(autocommit)
        lose_and_regain_role(supervisor, connection)
        connection.rollback()
        assert query(connection, "SELECT * FROM a") == [("a",)]
        assert connection.get_autocommit() is autocommit


def test_a_closed_connection_keeps_its_hooks(node: Node, django_connection: DjangoConnections) -> None:
    with Supervisor(node) as supervisor:
        connection = django_connection(node)
        connection.settings_dict["AUTOCOMMIT"] = False
        hook = Mock()
        with transaction.atomic(connection.alias):
            connection.on_commit(hook)
        connection.commit()
        lose_and_regain_role(supervisor, connection)
        connection.set_autocommit(True)
        hook.assert_called_once_with()


def test_a_role_that_the_supervisor_has_not_counted(node: Node, django_connection: DjangoConnections) -> None:
    with Supervisor(node):
        connection = django_connection(node)
        query(connection, table("a"))
        first = raw(connection)
        node.empty_wal()
        NodeFileLeaseWriter(node.run_path).set_history(3)
        query(connection, "INSERT INTO a VALUES ('new')")
        assert raw(connection) is not first


# Transactions.


def deny_pragmas(action: int, *arguments: Any) -> int:
    return sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_PRAGMA else sqlite3.SQLITE_OK


def deny_a_function(action: int, *arguments: Any) -> int:
    return sqlite3.SQLITE_DENY if "group_concat" in arguments else sqlite3.SQLITE_OK


@pytest.mark.slow
@pytest.mark.parametrize("authorizer", [None, deny_pragmas, deny_a_function])
def test_transactions_keep_the_connection(pair: Cluster, django_connection: DjangoConnections, authorizer: Any) -> None:
    write(pair.primary, "PRAGMA journal_mode = WAL", table("a"))
    pair.wait_equal()
    connection = django_connection(pair.replica)
    first = raw(connection)
    first.set_authorizer(authorizer)
    for count in range(1, 5):
        write(pair.primary, "DROP TABLE a", table("a"), *["INSERT INTO a VALUES (zeroblob(9000))"] * count)
        pair.wait_equal()
        assert query(connection, "SELECT count(*) FROM a WHERE length(name) = 9000") == [(count,)]
        pair.replica.empty_wal()
        assert query(connection, "SELECT count(*) FROM a") == [(count + 1,)]
    assert raw(connection) is first


@contextmanager
def late_write_back(connection: DatabaseWrapper) -> Iterator[None]:
    """Restore the WAL index after the block. Linux does that in one of about 700 attempts to force the race."""
    index = connection.connection.transaction.wal_index.find_index()
    old = os.pread(index, 4096, 0)
    yield
    connection.connection.transaction.wal_index._run_in_transaction(30, lambda _: None)  # waits for LiteFS
    os.pwrite(index, old, 0)


@pytest.mark.slow
@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("growth", [0, 50_000])
def test_an_old_index_after_a_transaction(
    pair: Cluster, django_connection: DjangoConnections, growth: int, is_new: bool
) -> None:
    write(pair.primary, "PRAGMA journal_mode = WAL", table("a"), table("b"), table("other"))
    pair.wait_equal()
    connection = django_connection(pair.replica)
    raw(connection)
    pair.replica.empty_wal()
    assert query(connection, "SELECT * FROM a") == [("a",)]
    with late_write_back(connection):
        changes = f"UPDATE a SET name = 1; UPDATE b SET name = 1; UPDATE other SET name = zeroblob({growth})"
        write(pair.primary, "BEGIN", changes, "COMMIT")
        pair.wait_equal()
    if is_new:
        connection = django_connection(pair.replica)
    assert query(connection, "SELECT * FROM a, b") == [(1, 1)]


@pytest.mark.usefixtures("unwatched")
def test_an_old_index_after_a_snapshot(pair: Cluster, django_connection: DjangoConnections) -> None:
    replace_history = diverge(pair, further=1)
    connection = django_connection(pair.replica)
    assert query(connection, "SELECT * FROM a") == [("a",)]
    with late_write_back(connection):
        replace_history()
    assert query(connection, "SELECT a.name, count(*) FROM a, other") == [("a", 2)]


def test_an_old_index_after_the_wal_was_emptied(pair: Cluster, django_connection: DjangoConnections) -> None:
    connection = django_connection(pair.primary)
    query(connection, table("a"))
    with late_write_back(connection):
        pair.primary.empty_wal()
    query(connection, "INSERT INTO a VALUES ('new')")
    pair.wait_equal()
    assert pair.replica.query("SELECT * FROM a") == [["a"], ["new"]]


# Deletions.

CREATE_AGAIN = """
from django.db import connection
connection.cursor().execute("CREATE TABLE a AS SELECT 'second' AS name")
"""


@pytest.mark.slow
@pytest.mark.parametrize("role", ["primary", "replica"])
def test_a_deletion_closes_idle_connections(pair: Cluster, django_connection: DjangoConnections, role: str) -> None:
    node = getattr(pair, role)
    writer = django_connection(pair.primary)
    query(writer, table("a"))
    query(writer, "CREATE TABLE large AS SELECT zeroblob(100000)")
    pair.wait_equal()
    with serving(node):
        held, pooled = (django_connection(node, alias=alias) for alias in "12")
        cursor = held.cursor()
        assert cursor.execute("SELECT * FROM a").fetchall() == query(pooled, "SELECT * FROM a") == [("a",)]
        pooled.close()
        pair.primary.database().unlink()
        run_python(pair.primary, CREATE_AGAIN)
        pair.wait_equal()
        assert cursor.execute("SELECT * FROM a").fetchall() == query(pooled, "SELECT * FROM a") == [("second",)]
    assert pair.answering == pair.nodes


@pytest.mark.usefixtures("unwatched")
@pytest.mark.parametrize("is_created", [False, True])
def test_a_deletion_just_before_a_statement(
    pair: Cluster, django_connection: DjangoConnections, is_created: bool
) -> None:
    writer, idle = (django_connection(pair.primary, alias=alias) for alias in "12")
    reader = django_connection(pair.replica)
    query(writer, table("a"))
    query(writer, "CREATE TABLE large AS SELECT zeroblob(100000)")
    pair.wait_equal()
    assert query(reader, "SELECT * FROM a") == query(idle, "SELECT * FROM a") == [("a",)]
    pair.primary.database().unlink()
    pair.wait_equal()
    with pytest.raises(OperationalError, match="has not been replicated"):
        query(reader, "SELECT * FROM a")
    if is_created:
        run_python(pair.primary, f"open({str(pair.primary.database())!r}, 'x').close()")
    query(writer, "CREATE TABLE a AS SELECT 'second'")
    pair.wait_equal()
    assert query(reader, "SELECT * FROM a") == query(idle, "SELECT * FROM a") == [("second",)]
    assert query(reader, "PRAGMA integrity_check") == [("ok",)]


def test_a_deletion_after_begin(pair: Cluster, django_connection: DjangoConnections) -> None:
    write(pair.primary, "PRAGMA journal_mode = WAL", table("a"))
    pair.wait_equal()
    connection = django_connection(pair.replica)
    with pytest.raises(OperationalError, match="deleted the database"), transaction.atomic(connection.alias):  # noqa: PT012
        pair.primary.database().unlink()
        pair.wait_equal()
        query(connection, "SELECT * FROM a")
