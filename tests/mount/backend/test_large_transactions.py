"""Transactions that SQLite writes to the WAL before COMMIT, and of which a part is rolled back."""

import sqlite3
from contextlib import AbstractContextManager, nullcontext, suppress

import pytest
from django.db import IntegrityError, OperationalError, transaction

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.writing import large_transactions
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections, create_tables
from tests.support.fixtures import StartPython
from tests.support.library import raw
from tests.support.plain import select
from tests.support.project.models import Author, Tag

pytestmark = pytest.mark.slow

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
def connection(pair: Cluster, django_connection: DjangoConnections) -> DatabaseWrapper:
    connection = django_connection(pair.primary, alias="primary", init_command=SMALL_CACHE)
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


def check_replicated(cluster: Cluster, connection: DatabaseWrapper, tags: int) -> None:
    """Check that the replica has this number of tags, and a later write."""
    Author.objects.using(connection.alias).create(name="later")
    cluster.wait_equal()
    assert select(cluster.replica.database(), "SELECT count(*) FROM cluster_tag") == [tags]
    assert select(cluster.replica.database(), "SELECT count(*) FROM cluster_author") == [1]


def test_a_failed_part_is_skipped(pair: Cluster, connection: DatabaseWrapper) -> None:
    """As in Django's documentation of atomic()."""
    tags = Tag.objects.using(connection.alias)
    with transaction.atomic(using=connection.alias):
        for rows in (10, 4000, 10):
            with suppress(IntegrityError), transaction.atomic(using=connection.alias):
                tags.bulk_create(Tag(name=f"{n}" * 250) for n in range(rows))
                if rows > 10:
                    tags.create(pk=1)
    check_replicated(pair, connection, 20)


@pytest.mark.usefixtures("spills_early")
def test_a_rolled_back_part_that_was_larger_than_the_cache(pair: Cluster, connection: DatabaseWrapper) -> None:
    execute(connection, INSERT.format(last="''"))
    with transaction.atomic(using=connection.alias):
        with suppress(ZeroDivisionError), transaction.atomic(using=connection.alias):
            execute(connection, INSERT.format(last="''"))
            execute(connection, "UPDATE cluster_tag SET name = name || 'x' WHERE id > 1500")
            raise ZeroDivisionError
        execute(connection, "UPDATE cluster_tag SET name = replace(name, 'x', 'y')")
    check_replicated(pair, connection, 1000)


@pytest.mark.usefixtures("spills_early")
def test_commit_with_an_open_cursor(pair: Cluster, connection: DatabaseWrapper) -> None:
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
    check_replicated(pair, connection, 1000)


@pytest.mark.usefixtures("spills_early")
@pytest.mark.parametrize("is_after_checkpoint", [False, True])
def test_a_failed_statement_outside_of_a_savepoint(
    pair: Cluster, connection: DatabaseWrapper, is_after_checkpoint: bool
) -> None:
    """SQLite before 3.50.2 cannot undo it correctly."""
    if is_after_checkpoint:
        execute(connection, "PRAGMA wal_checkpoint")  # the transaction overwrites the WAL
    with refused_before_3_50_2(), transaction.atomic(using=connection.alias):
        execute(connection, "INSERT INTO cluster_tag (name) VALUES ('first')")
        with pytest.raises(IntegrityError):
            execute(connection, INSERT.format(last="NULL"))
    check_replicated(pair, connection, 0 if IS_REFUSED else 1)


@pytest.mark.usefixtures("spills_early")
def test_a_failed_first_statement_without_autocommit(pair: Cluster, connection: DatabaseWrapper) -> None:
    connection.set_autocommit(False)
    with pytest.raises(IntegrityError):
        execute(connection, INSERT.format(last="NULL"))
    execute(connection, "INSERT INTO cluster_tag (name) VALUES ('second')")
    with refused_before_3_50_2():
        connection.commit()
    connection.rollback()
    connection.set_autocommit(True)
    check_replicated(pair, connection, 0 if IS_REFUSED else 1)


def test_litefs_stops_after_a_part_was_rolled_back(pair: Cluster, connection: DatabaseWrapper) -> None:
    with (  # noqa: PT012
        pytest.raises(OperationalError, match="stopped during this transaction"),
        transaction.atomic(using=connection.alias),
    ):
        execute(connection, "INSERT INTO cluster_tag (name) VALUES ('first')")
        with suppress(ZeroDivisionError), transaction.atomic(using=connection.alias):
            raise ZeroDivisionError
        pair.primary.kill()


def test_an_authorizer_that_refuses_pragmas(pair: Cluster, connection: DatabaseWrapper) -> None:
    """It must not make a commit look like a failure."""
    with transaction.atomic(using=connection.alias):
        with transaction.atomic(using=connection.alias):
            execute(connection, "INSERT INTO cluster_tag (name) VALUES ('first')")
        raw(connection).set_authorizer(lambda action, *_: sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_PRAGMA else 0)
    raw(connection).set_authorizer(None)
    check_replicated(pair, connection, 1)


def test_a_process_dies_after_it_has_written_to_the_wal(
    pair: Cluster, connection: DatabaseWrapper, start_python: StartPython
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
    process = start_python(pair.primary, code, init_command=SMALL_CACHE)
    assert process.stdout is not None
    assert process.stdout.readline() == "written\n"
    process.kill()
    process.wait()
    check_replicated(pair, connection, 0)


def test_backup_into_a_larger_database(
    pair: Cluster, connection: DatabaseWrapper, django_connection: DjangoConnections, monkeypatch: pytest.MonkeyPatch
) -> None:
    execute(connection, INSERT.format(last="''"))
    small = django_connection(pair.primary, "small.sqlite3", alias="small")
    create_tables(small)
    with monkeypatch.context() as patch:
        patch.setattr("sqlite3.connect", None)  # monitoring tools replace it
        raw(small).backup(raw(connection))
    check_replicated(pair, connection, 0)
