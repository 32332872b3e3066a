"""One connection used by several threads, SQL functions and signal handlers. The locks stay consistent."""

import gc
import sqlite3
import threading
from contextlib import suppress
from typing import Any

import pytest
from django.db import ProgrammingError, transaction

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.writing.confirmation import Confirmation
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections
from tests.support.library import INSERT, authors, make_library, new_names, raw
from tests.support.locks import commit_lock, held, is_free, writer_lock
from tests.support.machine import wait_until
from tests.support.project.models import Tag


@pytest.fixture
def connection(shared_pair: Cluster, name: str, django_connection: DjangoConnections) -> DatabaseWrapper:
    """A connection to a new library, for any thread."""
    connection = django_connection(shared_pair.primary, name)
    make_library(connection)
    connection.inc_thread_sharing()
    return connection


def are_free(connection: DatabaseWrapper) -> tuple[bool, bool]:
    return is_free(writer_lock(connection)), is_free(commit_lock(connection))


def insert_tag(connection: DatabaseWrapper, function: str) -> None:
    """Insert a tag whose name comes from an SQL function."""
    raw(connection).execute(f"INSERT INTO cluster_tag (name) SELECT {function}()")


def test_threads_that_share_a_connection_write_one_after_the_other(connection: DatabaseWrapper) -> None:
    has_begun, may_end = threading.Event(), threading.Event()
    seen: list[tuple[bool, bool]] = []

    def wait() -> str:
        has_begun.set()
        may_end.wait(30)
        return "first"

    def look() -> str:
        seen.append(are_free(connection))
        return "second"

    raw(connection).create_function("wait", 0, wait)
    raw(connection).create_function("look", 0, look)
    threads = [threading.Thread(target=insert_tag, args=[connection, name]) for name in ("wait", "look")]
    threads[0].start()
    assert has_begun.wait(30)
    threads[1].start()
    # Until then, the second thread must wait without blocking the process.
    threads[1].join(0.2)
    may_end.set()
    for thread in threads:
        thread.join()
    assert seen == [(False, False)]
    assert are_free(connection) == (True, True)
    assert Tag.objects.using(connection.alias).filter(name__in=["first", "second"]).count() == 2


def test_the_next_writer_begins_while_a_commit_is_checked(
    connection: DatabaseWrapper, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The commit lock is still held: nobody can commit or change the role."""
    seen: list[tuple[bool, bool]] = []
    confirm = Confirmation.confirm

    def look(*args: Any, **kwargs: Any) -> None:
        seen.append(are_free(connection))
        confirm(*args, **kwargs)

    monkeypatch.setattr(Confirmation, "confirm", look)
    with transaction.atomic(using=connection.alias):
        authors(connection).create(name="new")
        assert are_free(connection) == (False, True)
    assert seen == [(True, False)]
    assert are_free(connection) == (True, True)


def test_a_thread_that_ends_leaves_the_transaction_of_another(connection: DatabaseWrapper) -> None:
    has_written, may_end = threading.Event(), threading.Event()

    def write() -> None:
        raw(connection).execute(INSERT)
        has_written.set()
        may_end.wait(30)

    thread = threading.Thread(target=write)
    thread.start()
    assert has_written.wait(30)
    with transaction.atomic(using=connection.alias):
        authors(connection).create(name="one")
        may_end.set()
        thread.join()
        gc.collect()
        authors(connection).create(name="two")
    assert new_names(connection) == {"new", "one", "two"}


def test_a_thread_may_roll_back_what_another_has_begun(connection: DatabaseWrapper) -> None:
    below = raw(connection)
    below.execute("BEGIN IMMEDIATE")
    below.execute(INSERT)
    thread = threading.Thread(target=below.rollback)
    thread.start()
    thread.join()
    assert are_free(connection) == (True, True)
    assert new_names(connection) == set()


def test_a_function_that_writes_inside_a_write_commits_with_it(connection: DatabaseWrapper) -> None:
    seen: list[tuple[bool, bool]] = []

    def write() -> str:
        raw(connection).execute(INSERT)
        seen.append(are_free(connection))
        return "outer"

    raw(connection).create_function("write", 0, write)
    insert_tag(connection, "write")
    assert seen == [(False, False)]
    assert are_free(connection) == (True, True)
    assert new_names(connection) == {"new"}


def test_a_signal_releases_the_writer_lock(connection: DatabaseWrapper, monkeypatch: pytest.MonkeyPatch) -> None:
    """The handler's exception comes between taking the writer lock and BEGIN, which is faked."""
    below: Any = raw(connection)
    take_writer_lock = below.transaction._take_writer_lock

    def take_and_be_interrupted(**options: Any) -> None:
        take_writer_lock(**options)
        raise KeyboardInterrupt

    monkeypatch.setattr(below.transaction, "_take_writer_lock", take_and_be_interrupted)
    for write in ("BEGIN IMMEDIATE", INSERT):
        with pytest.raises(KeyboardInterrupt):
            below.execute(write)
        assert are_free(connection) == (True, True)


def test_a_connection_closed_inside_atomic_leaves_no_lock(connection: DatabaseWrapper) -> None:
    with pytest.raises(ProgrammingError, match="closed"), transaction.atomic(using=connection.alias):  # noqa: PT012
        authors(connection).create(name="lost")
        connection.close()
        assert are_free(connection) == (True, True)
        authors(connection).create(name="lost, too")
    authors(connection).create(name="new")
    assert new_names(connection) == {"new"}


def test_threads_that_share_a_connection_wait_for_the_commit_lock(connection: DatabaseWrapper) -> None:
    done: list[int] = []

    def write(number: int) -> None:
        with suppress(sqlite3.OperationalError):
            raw(connection).execute(f"INSERT INTO cluster_tag (name) VALUES ('t{number}')")
            done.append(number)

    threads = [threading.Thread(target=write, args=[number]) for number in range(8)]
    with held(commit_lock(connection)):
        for thread in threads:
            thread.start()
        wait_until(lambda: not is_free(writer_lock(connection)), "a thread has the writer lock")
        assert not done
    for thread in threads:
        thread.join()
    assert sorted(done) == list(range(8))
    assert are_free(connection) == (True, True)
