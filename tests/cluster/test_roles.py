"""Connections that stay open when the role changes: reads continue, and writes follow the new role."""

import itertools
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from django.db import OperationalError, transaction

from litefs_django.db.backends.sqlite3 import pool, role_tracking
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.changes import ChangeDetector
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.backends.sqlite3.reading import long_reads, read_lock
from litefs_django.db.backends.sqlite3.role_tracking import RoleTracker
from litefs_django.db.backends.sqlite3.saved_reads import SavedReads
from litefs_django.db.backends.sqlite3.writing.wal_index import WalIndex
from litefs_django.db.backends.sqlite3.writing.write_locks import WriteLocks
from litefs_django.db.current_request import ViewTransaction
from litefs_django.exceptions import NotPrimaryError, ReadCanceled
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections
from tests.support.fixtures import StartPython
from tests.support.library import (
    AUTHORS,
    INSERT,
    Statement,
    authors,
    books,
    create,
    create_in_atomic,
    create_in_nested_atomic,
    create_without_autocommit,
    executed,
    fill_library,
    in_atomic,
    insert_by_hand,
    insert_rows,
    new_names,
    raw,
    received,
    selected,
)
from tests.support.load import Load
from tests.support.locks import commit_lock, held
from tests.support.project.models import Author
from tests.support.reads import QUERIES, rows_of, write_row


@pytest.fixture
def here(cluster: Cluster, django_connection: DjangoConnections) -> Iterator[DatabaseWrapper]:
    """A used connection to a library on the primary. At the end all nodes must have the same content."""
    generations = [node.node_file.generation() for node in cluster.nodes]
    connection = django_connection(cluster.primary)
    in_atomic(connection, fill_library)
    cluster.wait_equal()
    yield used(connection)
    cluster.wait_settled()
    cluster.wait_equal()
    assert [node.node_file.generation() for node in cluster.nodes] == generations, "a node's LiteFS has ended"


@pytest.fixture
def there(cluster: Cluster, here: DatabaseWrapper, django_connection: DjangoConnections) -> DatabaseWrapper:
    """A used connection on a replica."""
    return used(django_connection(cluster.replica))


@pytest.fixture(params=["lease", "mount"])
def shown_by(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """On one's own LiteFS, connections know no deadline, and only the mount shows a lost role. "mount" fakes that."""
    if request.param == "mount":
        monkeypatch.setattr(DatabaseFile, "has_valid_lease", lambda file: True)


@pytest.fixture
def late_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction on a replica takes the read lock with its first query, as in the threads of READS."""
    monkeypatch.setattr(SavedReads, "must_check_snapshot", lambda reads: False)


def used(connection: DatabaseWrapper) -> DatabaseWrapper:
    assert authors(connection).count() == AUTHORS
    return connection


def promote(cluster: Cluster, connection: DatabaseWrapper) -> None:
    cluster.promote(cluster.node(connection.alias))


def insert_returning(connection: DatabaseWrapper) -> None:
    with connection.cursor() as cursor:
        assert cursor.execute(f"{INSERT} RETURNING name").fetchall() == [("new",)]


def insert_many(connection: DatabaseWrapper) -> None:
    insert_rows(connection, iter([["new"], ["newer"], ["newest"]]))


def alter(connection: DatabaseWrapper) -> None:
    with connection.schema_editor() as editor:
        for sql in ("CREATE TABLE made (x)", INSERT, "DROP TABLE made"):
            editor.execute(sql)


TRANSACTIONS: list[Statement] = [create_in_atomic, create_in_nested_atomic, create_without_autocommit, insert_by_hand]
WRITES: list[Statement] = [
    *TRANSACTIONS,
    create,
    executed(INSERT),
    executed("WITH one (name) AS (VALUES ('new')) INSERT INTO cluster_author (name) SELECT name FROM one"),
    insert_returning,
    insert_many,
    lambda c: in_atomic(c, insert_many),
    lambda c: authors(c).bulk_create(Author(name=name) for name in ("new", "newer", "newest")),
    alter,
]


@pytest.mark.slow
@pytest.mark.usefixtures("here", "shown_by")
def test_writes_follow_the_role(cluster: Cluster, django_connection: DjangoConnections) -> None:
    """Each kind of write has its own connection on each node, and is that connection's first write after a change."""
    first, second = cluster.primary, cluster.replica
    opened = {
        node: {write: used(django_connection(node, alias=f"{node.name} {n}")) for n, write in enumerate(WRITES)}
        for node in (first, second)
    }
    for write, connection in opened[second].items():
        with pytest.raises(NotPrimaryError):
            write(connection)
    for old, new in ((first, second), (second, first)):
        cluster.promote(new)
        for write, connection in opened[old].items():
            for _ in range(3):
                with pytest.raises(NotPrimaryError) as caught:
                    write(used(connection))
                assert caught.value.primary == new.settings.cluster.this_node
                assert not raw(connection).in_transaction
            with transaction.atomic(using=connection.alias), transaction.atomic(using=connection.alias):
                assert new_names(connection) == set()
        for write, connection in opened[new].items():
            write(used(connection))
            assert new_names(connection) in ({"new"}, {"new", "newer", "newest"})
            assert connection.connection.is_writable
            authors(connection).filter(name__startswith="new").delete()


@pytest.mark.slow
@pytest.mark.parametrize("shown_by", ["mount"], indirect=True)
@pytest.mark.parametrize("write", TRANSACTIONS)
def test_a_demotion_right_after_a_commit_is_found_by_the_next_commit(
    cluster: Cluster, here: DatabaseWrapper, write: Statement, shown_by: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """BEGIN does not check the role then, so that the first write fails at COMMIT."""
    monkeypatch.setattr(role_tracking, "_CONFIRMED_NS", 1 << 60)
    node = cluster.primary
    assert authors(here).filter(name="a0").update(name="a0") == 1
    position = node.position()
    cluster.promote(cluster.replica)
    with monkeypatch.context() as patched:
        patched.setattr(role_tracking.RoleTracker, "require_primary", None)
        with pytest.raises(NotPrimaryError):
            write(here)
    for _ in range(2):
        with pytest.raises(NotPrimaryError):
            write(here)
        assert not raw(here).in_transaction
    assert new_names(here) == set()
    assert node.position() == position


@pytest.mark.usefixtures("shown_by")
def test_a_commit_that_waits_for_the_change_is_refused(
    cluster: Cluster, here: DatabaseWrapper, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its outcome is known, unlike that of a COMMIT which LiteFS refuses: nothing was written."""
    are_held, is_committing = Event(), Event()
    take_commit_lock = WriteLocks.take_commit_lock

    def say_so(*args: Any) -> bool:
        is_committing.set()
        return take_commit_lock(*args)

    def change_meanwhile() -> None:
        with held(commit_lock(here)):
            are_held.set()
            assert is_committing.wait(30)
            cluster.hand_off(cluster.replica)

    monkeypatch.setattr(WriteLocks, "take_commit_lock", say_so)
    with ThreadPoolExecutor(1) as pool:
        changing = pool.submit(change_meanwhile)
        assert are_held.wait(30)
        with pytest.raises(NotPrimaryError) as refused:
            create_in_atomic(here)
        changing.result()
        assert "just lost" not in str(refused.value), "COMMIT was tried"
        assert new_names(here) == set()


@pytest.mark.slow
def test_atomic_blocks_that_only_read_are_never_refused(
    cluster: Cluster, here: DatabaseWrapper, there: DatabaseWrapper
) -> None:
    def read(connection: DatabaseWrapper) -> None:
        with transaction.atomic(using=connection.alias, durable=True):
            assert authors(connection).count() == AUTHORS
            with transaction.atomic(using=connection.alias):
                assert books(connection).count() == AUTHORS

    for connection in (there, here, there):
        promote(cluster, connection)
        read(here)
        read(there)


def test_a_cursor_that_stays_open_writes_after_the_promotion(cluster: Cluster, there: DatabaseWrapper) -> None:
    with there.cursor() as cursor:
        assert cursor.execute("SELECT count(*) FROM cluster_author").fetchone() == (AUTHORS,)
        promote(cluster, there)
        cursor.execute(INSERT)
        assert cursor.execute("SELECT count(*) FROM cluster_author").fetchone() == (AUTHORS + 1,)


@pytest.mark.slow
def test_executemany_repeats_and_loses_no_row(cluster: Cluster, there: DatabaseWrapper) -> None:
    promote(cluster, there)
    assert insert_rows(there, ([f"row{n}"] for n in range(5))) == 5
    assert new_names(there) == {f"row{n}" for n in range(5)}


@pytest.mark.slow
@pytest.mark.parametrize("write", [create, create_in_atomic, insert_many])
def test_the_new_connection_is_stale_too(
    cluster: Cluster, there: DatabaseWrapper, write: Statement, monkeypatch: pytest.MonkeyPatch
) -> None:
    reopen = there.reopen

    def reopen_and_promote() -> None:
        monkeypatch.undo()
        reopen()
        promote(cluster, there)

    monkeypatch.setattr(there, "reopen", reopen_and_promote)
    there.connection.role.has_changed = True
    write(there)
    assert "new" in new_names(there)


def test_the_promotion_cancels_a_long_block_with_a_confirmed_snapshot(cluster: Cluster, there: DatabaseWrapper) -> None:
    """The block has the read lock from its BEGIN, and the new primary cannot write until it ends."""
    with pytest.raises(ReadCanceled), transaction.atomic(using=there.alias):  # noqa: PT012
        promote(cluster, there)
        create(there)
    assert new_names(there) == set()
    create_in_atomic(there)
    assert new_names(there) == {"new"}


@pytest.mark.usefixtures("late_snapshot")
def test_a_block_begun_on_a_replica_cannot_write_after_the_promotion(cluster: Cluster, there: DatabaseWrapper) -> None:
    """The connection is read-only. When the block runs again it gets a new one."""
    with (  # noqa: PT012
        pytest.raises(NotPrimaryError, match="became the primary during this transaction"),
        transaction.atomic(using=there.alias),
    ):
        promote(cluster, there)
        create(there)
    create_in_atomic(there)
    assert new_names(there) == {"new"}


@pytest.mark.slow
@pytest.mark.usefixtures("late_snapshot")
def test_a_transaction_by_hand_can_be_run_again_after_the_promotion(cluster: Cluster, there: DatabaseWrapper) -> None:
    with there.cursor() as cursor:
        cursor.execute("BEGIN")
        promote(cluster, there)
        assert cursor.execute("SELECT count(*) FROM cluster_author").fetchone() == (AUTHORS,)
        with pytest.raises(NotPrimaryError, match="run it again"):
            cursor.execute(INSERT)
        cursor.execute("ROLLBACK")
        cursor.execute("BEGIN")
        cursor.execute(INSERT)
        cursor.execute("COMMIT")
    assert new_names(there) == {"new"}


@pytest.mark.slow
@pytest.mark.parametrize("begin", ["atomic", "autocommit off", "by hand", "savepoint"])
@pytest.mark.parametrize("has_written", [True, False])
def test_a_transaction_open_at_the_demotion_writes_nothing(
    cluster: Cluster, here: DatabaseWrapper, begin: str, has_written: bool
) -> None:
    with ExitStack() as stack, pytest.raises(NotPrimaryError):  # noqa: PT012
        if begin == "atomic":
            stack.enter_context(transaction.atomic(using=here.alias))
        elif begin == "autocommit off":
            here.set_autocommit(False)
        else:
            stack.enter_context(here.cursor()).execute("SAVEPOINT s" if begin == "savepoint" else "BEGIN IMMEDIATE")
        assert authors(here).count() == AUTHORS
        if has_written:
            create(here)
        cluster.hand_off(cluster.replica)
        if not has_written:
            create(here)
        if begin == "atomic":
            stack.close()
        elif begin == "autocommit off":
            here.commit()
        else:
            here.cursor().execute("RELEASE s" if begin == "savepoint" else "COMMIT")
    if begin == "autocommit off":
        here.rollback()
        here.set_autocommit(True)
    elif begin != "atomic":
        raw(here).rollback()
    assert new_names(here) == set()
    with pytest.raises(NotPrimaryError):
        create(here)
    cluster.wait_settled()
    promote(cluster, here)
    create(here)
    assert new_names(here) == {"new"}


# Rows that are written while they are read.


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, an iteration becomes a long read, which a change of the primary would cancel."""
    monkeypatch.setattr(long_reads, "_do_writes_wait", lambda file: False)


@pytest.mark.slow
def test_iterations_go_on_across_the_promotion(cluster: Cluster, there: DatabaseWrapper) -> None:
    # SQLite has returned all rows. LiteFS does not promote a node with an open SELECT.
    iterations = {kind: iter(list(rows_of(kind, there))) for kind in QUERIES}
    iterations["iterator"] = authors(there).iterator()
    seen = dict.fromkeys(iterations, 0)
    for kind, rows in iterations.items():
        for row in itertools.islice(rows, 3):
            with pytest.raises(NotPrimaryError):
                write_row(row, there)
            seen[kind] += 1
    promote(cluster, there)
    for kind, rows in iterations.items():
        for row in itertools.islice(rows, 3):
            write_row(row, there)
        seen[kind] += 3 + len(list(rows))
    assert set(seen.values()) == {AUTHORS}


@pytest.mark.slow
@pytest.mark.usefixtures("patient")
def test_an_open_iteration_only_delays_the_promotion(cluster: Cluster, there: DatabaseWrapper) -> None:
    rows = rows_of("all", there)
    next(rows)
    node = cluster.node(there.alias)
    cluster.hand_off(node)
    # Fetching the last two rows ends the SELECT.
    for row in itertools.islice(rows, AUTHORS - 3):
        with pytest.raises(NotPrimaryError):
            write_row(row, there)
    assert len(list(rows)) == 2
    assert cluster.wait_settled() is node
    create(there)


@pytest.mark.slow
@pytest.mark.usefixtures("patient")
def test_iterations_go_on_across_the_demotion(cluster: Cluster, here: DatabaseWrapper) -> None:
    iterations = {kind: rows_of(kind, here) for kind in QUERIES}
    iterations["cursor"] = iter(selected(here))
    seen = dict.fromkeys(iterations, 0)
    for kind, rows in iterations.items():
        for row in itertools.islice(rows, 3):
            write_row(row, here)
            seen[kind] += 1
    cluster.hand_off(cluster.replica)
    for kind, rows in iterations.items():
        for row in rows:
            with pytest.raises(NotPrimaryError):
                write_row(row, here)
            seen[kind] += 1
    assert set(seen.values()) == {AUTHORS}


# Under load.


@pytest.mark.slow
def test_a_promotion_just_before_begin(
    cluster: Cluster, there: DatabaseWrapper, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the writer lock, another writer could commit after the block's read, and its write would fail."""
    role = there.connection.role

    def check_and_promote() -> None:
        RoleTracker.check(role)
        promote(cluster, there)
        role.refresh()

    monkeypatch.setattr(role, "check", check_and_promote)
    with transaction.atomic(using=there.alias):
        used(there)
        assert there.connection.transaction.locks.has_writer_lock
        create(there)
    assert new_names(there) == {"new"}


@pytest.mark.slow
@pytest.mark.usefixtures("here")
def test_role_changes_under_load_lose_nothing(cluster: Cluster, start_python: StartPython, tmp_path: Path) -> None:
    load = Load(start_python, tmp_path)
    for node in cluster.nodes:
        load.add(node, 2, timeout=20)
    for node in (*cluster.replicas, cluster.primary):
        load.wait_for_more()
        cluster.promote(node)
    load.wait_for_more()
    load.stop()
    assert not load.outcomes("unknown")
    assert not load.reasons()
    assert load.outcomes("refused")
    cluster.wait_equal()
    for node in cluster.nodes:
        load.check(node)


# New and reused connections.


def test_no_connection_outlives_a_change(cluster: Cluster, here: DatabaseWrapper, there: DatabaseWrapper) -> None:
    """Both nodes are back in their first role when the connections are used again."""
    idle = [here.connection, there.connection]
    promote(cluster, there)
    promote(cluster, here)
    cluster.wait_for(lambda: all(each.is_closed for each in idle), "the idle connections are closed")
    create(here)
    cluster.wait_equal()
    assert new_names(there) == {"new"}


@pytest.mark.parametrize("step", [(WalIndex, "repair"), (ChangeDetector, "start")], ids=["begin", "opening"])
def test_a_block_that_reads_is_not_refused_after_the_last_check(
    cluster: Cluster, here: DatabaseWrapper, monkeypatch: pytest.MonkeyPatch, step: tuple[type, str]
) -> None:
    original = getattr(*step)

    def demote_afterwards(*args: Any, **kwargs: Any) -> None:
        monkeypatch.undo()
        original(*args, **kwargs)
        cluster.hand_off(cluster.replica)
        cluster.wait_settled()

    here.close()
    pool.close_unused()
    monkeypatch.setattr(*step, demote_afterwards)
    in_atomic(here, used)
    assert not here.connection.is_writable


def test_a_transaction_does_not_continue_when_the_role_returns(
    cluster: Cluster, here: DatabaseWrapper, there: DatabaseWrapper
) -> None:
    """BEGIN takes no lock, so LiteFS may have replaced the database."""
    executed("BEGIN")(here)
    promote(cluster, there)
    promote(cluster, here)
    with pytest.raises(OperationalError, match="changed its role during this transaction"):
        create(here)
    here.rollback()
    assert new_names(here) == set()


@pytest.mark.parametrize("sql", ["PRAGMA optimize", INSERT])
def test_the_node_becomes_a_replica_while_a_connection_is_prepared(
    cluster: Cluster, here: DatabaseWrapper, sql: str
) -> None:
    def receive(connection: DatabaseWrapper) -> None:
        if cluster.primary is cluster.node(here.alias):
            cluster.promote(cluster.replica)
        connection.cursor().execute(sql)

    here.close()
    with received(receive):
        assert authors(here).count() == AUTHORS


def test_the_node_becomes_a_replica_during_a_transaction_that_prepares_a_connection(
    cluster: Cluster, here: DatabaseWrapper
) -> None:
    """The transaction must not stay open."""

    def receive(connection: DatabaseWrapper) -> None:
        if cluster.primary is cluster.node(here.alias):
            with transaction.atomic(using=connection.alias):
                connection.cursor().execute(INSERT)
                cluster.hand_off(cluster.replica)
                # Until then LiteFS itself refuses the COMMIT, which counts as skipped.
                cluster.wait_for(lambda: not here.database_file.has_valid_lease(), "the lease has ended")

    here.close()
    with received(receive):
        with pytest.raises(NotPrimaryError):
            here.ensure_connection()
        assert not raw(here).in_transaction
        assert authors(here).count() == AUTHORS


def is_writable(connection: DatabaseWrapper) -> bool:
    connection.ensure_connection()
    return bool(connection.connection.is_writable)


def test_reused_connections(
    cluster: Cluster,
    django_connection: DjangoConnections,
    monkeypatch: pytest.MonkeyPatch,
    request: pytest.FixtureRequest,
) -> None:
    monkeypatch.setattr(read_lock, "_serving", {os.getpid()})
    request.addfinalizer(pool.close_unused)
    old, new = cluster.primary, cluster.replica
    persistent, *others = map(django_connection, (old, old, new))
    assert [is_writable(each) for each in (persistent, *others)] == [True, True, False]
    monkeypatch.setattr(pool, "_ROLE_INTERVAL", 3600)
    monkeypatch.setattr(pool, "_role_seen_at", {})
    checks: list[bool] = []
    with monkeypatch.context() as counting:
        counting.setattr(RoleTracker, "check", lambda role: checks.append(role.is_writable))
        for each in others * 3:
            each.close()
            each.ensure_connection()
    assert checks == [True, False]
    for each in others:
        each.close()
    cluster.promote(new)
    assert [is_writable(each) for each in others] == [False, True]
    # With ATOMIC_REQUESTS, a view that only reads must not delay replication.
    monkeypatch.setattr(DatabaseWrapper, "_begin_view", lambda connection: ViewTransaction.READS)
    persistent.set_autocommit(False, force_begin_transaction_with_broken_autocommit=True)
    assert not raw(persistent).in_transaction
