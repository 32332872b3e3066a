"""On a replica each kind of write raises NotPrimaryError and changes no node's position. No read is refused."""

import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from pathlib import Path

import pytest
from django.db import NotSupportedError, OperationalError, transaction

from litefs_django.conf.settings import Node as Member
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.exceptions import NotPrimaryError
from tests.mount.backend.writes import WRITES
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections, run_python
from tests.support.library import AUTHORS, Statement, authors, books, executed, executed_raw, make_library, raw
from tests.support.node import Node
from tests.support.reads import QUERIES, READS, rows_of, write_row


@pytest.fixture(autouse=True)
def unchanged(shared_pair: Cluster) -> Iterator[None]:
    """Check that the test has not changed the position of any node."""
    before = {node.name: node.position() for node in shared_pair.nodes}
    assert len(set(before.values())) == 1
    yield
    assert {node.name: node.position() for node in shared_pair.nodes} == before


@pytest.mark.parametrize("kind", WRITES)
def test_a_write_is_refused(shared_pair: Cluster, django_connection: DjangoConnections, kind: str) -> None:
    node = shared_pair.replica
    connection = django_connection(node)
    for _ in range(3):
        with pytest.raises(NotPrimaryError) as caught:
            WRITES[kind](connection)
        assert caught.value.alias == connection.alias
        assert caught.value.node == node.settings.cluster.this_node
        assert caught.value.primary == Member(name="node1", address="node1")
        assert not connection.in_atomic_block
        assert not raw(connection).in_transaction
        assert authors(connection).count() == books(connection).count() == AUTHORS


@pytest.mark.slow
def test_writes_are_refused_in_threads(shared_pair: Cluster, django_connection: DjangoConnections) -> None:
    def try_all(node: Node) -> set[str]:
        with closing(django_connection(node)) as connection:
            return {kind for kind in WRITES if not is_refused(WRITES[kind], connection)}

    with ThreadPoolExecutor(4) as threads:
        assert set().union(*threads.map(try_all, shared_pair.replicas * 4)) == set()


def is_refused(statement: Statement, connection: DatabaseWrapper) -> bool:
    try:
        statement(connection)
    except NotPrimaryError:
        return True
    return False


def test_a_write_is_refused_in_a_project_of_its_own(shared_pair: Cluster) -> None:
    code = """
from tests.support.project.models import Author
from litefs_django.exceptions import NotPrimaryError
try:
    Author.objects.create(name="new")
except NotPrimaryError as error:
    print(error.alias, error.node.name, error.primary.name)
"""
    node = shared_pair.replica
    assert run_python(node, code).split() == ["default", node.name, shared_pair.primary.name]


def test_a_restore_is_refused(shared_pair: Cluster, django_connection: DjangoConnections) -> None:
    """The source's connection writes a backup. If that is plain sqlite3, the error is SQLite's."""
    target = django_connection(shared_pair.replica)
    with pytest.raises(NotPrimaryError):
        raw(django_connection(shared_pair.primary)).backup(raw(target))
    with closing(sqlite3.connect(":memory:")) as empty, pytest.raises(sqlite3.OperationalError, match="readonly"):
        empty.backup(raw(target))


def test_a_database_on_the_mount_is_attached_read_only(
    shared_pair: Cluster, django_connection: DjangoConnections
) -> None:
    for node in (shared_pair.primary, shared_pair.replica):
        path = node.database()
        with django_connection(node).cursor() as cursor:
            for file in (str(path), f"file:{path}", f"file:{path}?mode=rwc", str(path.with_name("new.sqlite3"))):
                with pytest.raises(NotSupportedError, match="read-only"):
                    cursor.execute("ATTACH %s AS other", [file])
                with pytest.raises(NotSupportedError, match="read-only"):
                    cursor.execute(f"/* ? */ ATTACH DATABASE '{file}' AS other")
            with pytest.raises(NotSupportedError, match="an expression"):
                cursor.execute(f"ATTACH '{path}' || '' AS other")
            cursor.execute("ATTACH %s AS other", [f"file:{path}?mode=ro"])
            with pytest.raises(OperationalError):
                cursor.execute("UPDATE other.cluster_book SET pages = 1")
            assert cursor.execute("SELECT max(pages) FROM other.cluster_book").fetchone() == (AUTHORS,)
        assert not path.with_name("new.sqlite3").exists()


@pytest.mark.slow
@pytest.mark.parametrize("kind", QUERIES)
@pytest.mark.parametrize("is_atomic", [False, True])
def test_iteration_goes_on_after_each_refusal(
    shared_pair: Cluster, django_connection: DjangoConnections, kind: str, is_atomic: bool
) -> None:
    connection = django_connection(shared_pair.replica)
    seen = 0
    with transaction.atomic(using=connection.alias) if is_atomic else nullcontext():
        for row in rows_of(kind, connection):
            with pytest.raises(NotPrimaryError):
                write_row(row, connection)
            connection.needs_rollback = False
            seen += 1
    assert seen == AUTHORS


@pytest.mark.slow
@pytest.mark.parametrize("kind", READS)
def test_a_read_is_not_refused(shared_pair: Cluster, django_connection: DjangoConnections, kind: str) -> None:
    for node in shared_pair.nodes:
        connection = django_connection(node)
        for _ in range(3):
            READS[kind](connection)


def test_vacuum_into_another_file(shared_pair: Cluster, django_connection: DjangoConnections, tmp_path: Path) -> None:
    connection = django_connection(shared_pair.replica)
    with connection.cursor() as cursor:
        cursor.execute("VACUUM INTO %s", [str(tmp_path / "copy")])
    with closing(sqlite3.connect(tmp_path / "copy")) as copy:
        assert copy.execute("SELECT count(*) FROM cluster_author").fetchone() == (AUTHORS,)


@pytest.mark.parametrize("using", [executed, executed_raw])
@pytest.mark.parametrize("change", ["journal_mode = DELETE", "page_size = 512", "locking_mode = EXCLUSIVE"])
def test_unsafe_pragmas_are_refused(
    shared_pair: Cluster, django_connection: DjangoConnections, using: Callable[[str], Statement], change: str
) -> None:
    for node in shared_pair.nodes:
        connection = django_connection(node)
        connection.ensure_connection()
        with pytest.raises((NotSupportedError, sqlite3.NotSupportedError), match=change.split()[0]):
            using(f"PRAGMA {change}")(connection)


def test_a_database_that_is_not_replicated_yet(shared_pair: Cluster, django_connection: DjangoConnections) -> None:
    connection = django_connection(shared_pair.replica, "absent.sqlite3")
    with pytest.raises(OperationalError, match=r"absent\.sqlite3.*has not been replicated.*node1"):
        connection.ensure_connection()
    assert not [node for node in shared_pair.nodes if node.database("absent.sqlite3").exists()]


def test_the_error_names_no_primary_that_is_down(pair: Cluster, django_connection: DjangoConnections) -> None:
    make_library(django_connection(pair.primary))
    pair.wait_equal()
    primary, replica = pair.nodes
    connection = django_connection(replica)
    connection.ensure_connection()
    primary.kill()
    replica.wait_for(lambda: replica.detector.primary_name() is None, "the primary is named no more")
    with pytest.raises(NotPrimaryError, match=r"No primary is known\.") as caught:
        authors(connection).create(name="new")
    assert caught.value.primary is None
