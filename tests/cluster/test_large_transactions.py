"""Transactions that SQLite writes to the WAL before COMMIT, and of which a part is rolled back."""

from __future__ import annotations

import sqlite3
from contextlib import AbstractContextManager, nullcontext, suppress

import pytest
from django.db import IntegrityError, OperationalError, transaction

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.writing import large_transactions
from tests.cluster.conftest import StartPython
from tests.cluster.connections import DjangoConnections, create_tables
from tests.cluster.library import raw
from tests.cluster.models import Author, Tag
from tests.cluster.nodes import StaticCluster

pytestmark = pytest.mark.cluster

# Inserts 1 MB. With `last` NULL, the last row fails.
INSERT = (
    "INSERT INTO cluster_tag (name) WITH RECURSIVE s (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 1000) "
    "SELECT CASE i WHEN 1000 THEN {last} ELSE printf('%.*c', 1000, 'x') END FROM s"
)


SMALL_CACHE = "PRAGMA cache_size = 10"

IS_REFUSED = sqlite3.sqlite_version_info < (3, 50, 2)


def refused_before_3_50_2() -> AbstractContextManager[object]:
    return pytest.raises(OperationalError, match=r"Cannot commit.*3\.50\.2") if IS_REFUSED else nullcontext()


@pytest.fixture
def connection(static_cluster: StaticCluster, django_connection: DjangoConnections) -> DatabaseWrapper:
    connection = django_connection(static_cluster.primary, alias="primary", init_command=SMALL_CACHE)
    create_tables(connection)
    return connection


@pytest.fixture
def spills_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let SQLite spill after 40 KB instead of 64 MB."""
    monkeypatch.setattr(large_transactions, "_LIMIT", 40)
    monkeypatch.setattr(large_transactions, "_MIN_CPU_SECONDS", 0)


def execute(connection: DatabaseWrapper, sql: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql)


def check_replicated(cluster: StaticCluster, connection: DatabaseWrapper, tags: int) -> None:
    """Check that the replicas have this number of tags, and a later write."""
    Author.objects.using(connection.alias).create(name="later")
    cluster.wait_equal()
    for node in cluster.replicas:
        with sqlite3.connect(f"file:{node.database()}?mode=ro", uri=True, timeout=5) as copy:
            assert copy.execute("SELECT count(*) FROM cluster_tag").fetchone() == (tags,)
            assert copy.execute("SELECT count(*) FROM cluster_author").fetchone() == (1,)
        copy.close()


def test_a_failed_part_is_skipped(static_cluster: StaticCluster, connection: DatabaseWrapper) -> None:
    """As in Django's documentation of atomic()."""
    tags = Tag.objects.using(connection.alias)
    with transaction.atomic(using=connection.alias):
        for rows in (10, 4000, 10):
            with suppress(IntegrityError), transaction.atomic(using=connection.alias):
                tags.bulk_create(Tag(name=f"{n}" * 250) for n in range(rows))
                if rows > 10:
                    tags.create(pk=1)
    check_replicated(static_cluster, connection, 20)


@pytest.mark.usefixtures("spills_early")
def test_a_rolled_back_part_that_was_larger_than_the_cache(
    static_cluster: StaticCluster, connection: DatabaseWrapper
) -> None:
    execute(connection, INSERT.format(last="''"))
    with transaction.atomic(using=connection.alias):
        with suppress(ZeroDivisionError), transaction.atomic(using=connection.alias):
            execute(connection, INSERT.format(last="''"))
            execute(connection, "UPDATE cluster_tag SET name = name || 'x' WHERE id > 1500")
            raise ZeroDivisionError
        execute(connection, "UPDATE cluster_tag SET name = replace(name, 'x', 'y')")
    check_replicated(static_cluster, connection, 1000)


@pytest.mark.usefixtures("spills_early")
def test_commit_with_an_open_cursor(static_cluster: StaticCluster, connection: DatabaseWrapper) -> None:
    """The database is extended by a table that cannot be dropped then. The next transaction drops it."""
    execute(connection, INSERT.format(last="''"))
    for _ in range(2):
        with connection.cursor() as cursor, transaction.atomic(using=connection.alias):
            cursor.execute("SELECT * FROM cluster_tag")
            with suppress(ZeroDivisionError), transaction.atomic(using=connection.alias):
                execute(connection, INSERT.format(last="''"))
                raise ZeroDivisionError
            cursor.execute("SELECT * FROM cluster_tag")
            execute(connection, "UPDATE cluster_tag SET name = name || 'y'")
    check_replicated(static_cluster, connection, 1000)


@pytest.mark.usefixtures("spills_early")
@pytest.mark.parametrize("is_after_checkpoint", [False, True])
def test_a_failed_statement_outside_of_a_savepoint(
    static_cluster: StaticCluster, connection: DatabaseWrapper, is_after_checkpoint: bool
) -> None:
    """SQLite before 3.50.2 cannot undo it correctly."""
    if is_after_checkpoint:
        execute(connection, "PRAGMA wal_checkpoint")  # the transaction overwrites the WAL
    with refused_before_3_50_2(), transaction.atomic(using=connection.alias):
        execute(connection, "INSERT INTO cluster_tag (name) VALUES ('first')")
        with pytest.raises(IntegrityError):
            execute(connection, INSERT.format(last="NULL"))
    check_replicated(static_cluster, connection, 0 if IS_REFUSED else 1)


@pytest.mark.usefixtures("spills_early")
def test_a_failed_first_statement_without_autocommit(
    static_cluster: StaticCluster, connection: DatabaseWrapper
) -> None:
    connection.set_autocommit(False)
    with pytest.raises(IntegrityError):
        execute(connection, INSERT.format(last="NULL"))
    execute(connection, "INSERT INTO cluster_tag (name) VALUES ('second')")
    with refused_before_3_50_2():
        connection.commit()
    connection.rollback()
    connection.set_autocommit(True)
    check_replicated(static_cluster, connection, 0 if IS_REFUSED else 1)


def test_litefs_stops_after_a_part_was_rolled_back(static_cluster: StaticCluster, connection: DatabaseWrapper) -> None:
    with (  # noqa: PT012
        pytest.raises(OperationalError, match="stopped during this transaction"),
        transaction.atomic(using=connection.alias),
    ):
        execute(connection, "INSERT INTO cluster_tag (name) VALUES ('first')")
        with suppress(ZeroDivisionError), transaction.atomic(using=connection.alias):
            raise ZeroDivisionError
        static_cluster.primary.kill()


def test_an_authorizer_that_refuses_pragmas(static_cluster: StaticCluster, connection: DatabaseWrapper) -> None:
    """It must not make a commit look like a failure."""
    with transaction.atomic(using=connection.alias):
        with transaction.atomic(using=connection.alias):
            execute(connection, "INSERT INTO cluster_tag (name) VALUES ('first')")
        raw(connection).set_authorizer(lambda action, *_: sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_PRAGMA else 0)
    raw(connection).set_authorizer(None)
    check_replicated(static_cluster, connection, 1)


def test_a_process_dies_after_it_has_written_to_the_wal(
    static_cluster: StaticCluster, connection: DatabaseWrapper, start_python: StartPython
) -> None:
    code = f"""
from django.db import connection, transaction
from litefs_django.db.backends.sqlite3.writing import large_transactions
large_transactions._LIMIT = 40
with transaction.atomic():
    connection.cursor().execute({INSERT.format(last="''")!r})
    print("written", flush=True)
    input()
"""
    process = start_python(static_cluster.primary, code, init_command=SMALL_CACHE)
    assert process.stdout is not None
    assert process.stdout.readline() == "written\n"
    process.kill()
    process.wait()
    check_replicated(static_cluster, connection, 0)


def test_backup_into_a_larger_database(
    static_cluster: StaticCluster,
    connection: DatabaseWrapper,
    django_connection: DjangoConnections,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    execute(connection, INSERT.format(last="''"))
    small = django_connection(static_cluster.primary, "small.sqlite3", alias="small")
    create_tables(small)
    with monkeypatch.context() as patch:
        patch.setattr("sqlite3.connect", None)  # monitoring tools replace it
        raw(small).backup(raw(connection))
    check_replicated(static_cluster, connection, 0)
