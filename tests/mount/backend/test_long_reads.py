"""A read on a replica blocks replication for LITEFS["MAX_REPLICATION_WAIT"] at most."""

import logging
import re
import threading
import time
from typing import Any

import pytest
from django.db import transaction

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.exceptions import ReadCanceled
from tests.support import plain
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections
from tests.support.fixtures import MakeCluster, StartPython
from tests.support.library import authors, make_library, raw
from tests.support.machine import wait_until
from tests.support.project.models import Author

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT nap() FROM n) SELECT count(*) FROM n, cluster_author"


@pytest.fixture
def pair(start_cluster: MakeCluster, django_connection: DjangoConnections) -> Cluster:
    pair = start_cluster(2, bare=True, MAX_REPLICATION_WAIT=0)
    make_library(django_connection(pair.primary))
    Author.objects.using(pair.primary.name).bulk_create(Author(name=f"b{number}") for number in range(500))
    pair.wait_equal()
    return pair


@pytest.fixture
def replica(pair: Cluster, django_connection: DjangoConnections) -> DatabaseWrapper:
    connection = django_connection(pair.replica)
    raw(connection).create_function("nap", 0, lambda: time.sleep(0.01))  # ENDLESS leaves the processor to other tests
    return connection


def write(pair: Cluster) -> None:
    """Write on the primary, and wait until the replica has the transaction."""
    Author.objects.using(pair.primary.name).create(name="new")
    pair.wait_equal()


def test_an_idle_transaction(pair: Cluster, replica: DatabaseWrapper, caplog: pytest.LogCaptureFixture) -> None:
    count = authors(replica).count

    def read_nested() -> None:
        with transaction.atomic(using=replica.alias):
            count()

    with pytest.raises(ReadCanceled), transaction.atomic(using=replica.alias):  # noqa: PT012 - COMMIT raises it, too
        before = count()
        write(pair)
        for read in (count, read_nested, count):
            with pytest.raises(ReadCanceled, match="litefs_export") as caught:
                read()
            assert caught.value.alias == replica.alias
    assert count() == before + 1
    (record,) = caplog.records
    assert record.levelno == logging.WARNING
    assert re.search(rf"The transaction began at {re.escape(__file__)}:\d+\.$", record.getMessage())


def test_a_running_query(pair: Cluster, replica: DatabaseWrapper) -> None:
    sql = "INSERT INTO cluster_author (name) VALUES ('new')"
    writer = threading.Timer(0.2, plain.write, [pair.primary, sql])
    with replica.cursor() as cursor:
        writer.start()
        with pytest.raises(ReadCanceled):
            cursor.execute(ENDLESS)
        writer.join()
        pair.wait_equal()
        cursor.execute("SELECT 1")
        assert cursor.fetchall() == [(1,)]


@pytest.mark.parametrize("sql", [ENDLESS, f"SELECT 1 UNION ALL SELECT * FROM ({ENDLESS})"], ids=["execute", "fetch"])
def test_the_next_read_is_not_canceled(
    pair: Cluster, replica: DatabaseWrapper, caplog: pytest.LogCaptureFixture, sql: str
) -> None:
    """The watcher's thread is slow, so that the interrupted thread could be at its next query first."""
    connection: Any = raw(replica)

    def interrupt_and_pause() -> None:
        del connection.interrupt
        connection.interrupt()
        time.sleep(0.2)

    connection.interrupt = interrupt_and_pause
    writer = threading.Timer(0.2, plain.write, [pair.primary, "INSERT INTO cluster_author (name) VALUES ('new')"])
    writer.start()
    with pytest.raises(ReadCanceled):
        connection.execute(sql).fetchall()
    rows = connection.execute("SELECT 1 UNION ALL SELECT 2")
    wait_until(lambda: "Canceled a read" in caplog.text, "the watcher has finished")
    assert rows.fetchall() == [(1,), (2,)]
    writer.join()


@pytest.mark.slow
@pytest.mark.parametrize("is_atomic", [False, True])
def test_iterators(pair: Cluster, replica: DatabaseWrapper, is_atomic: bool) -> None:
    """Without the error, a canceled iterator would end early and skip rows."""
    if is_atomic:
        replica.set_autocommit(False)
    queries = authors(replica).order_by("pk")
    first, second = queries.iterator(chunk_size=10), iter(raw(replica).execute("SELECT name FROM cluster_author"))
    next(first), next(second)
    write(pair)
    for iterator in (first, second):
        with pytest.raises(ReadCanceled):
            list(iterator)
    if is_atomic:
        replica.rollback()
    assert queries.filter(name="new").exists()


def test_a_fork_and_threads(pair: Cluster, start_python: StartPython) -> None:
    """A forked process starts its own watcher, for instance with gunicorn's --preload."""
    code = """
import os, threading, time
from django.db import connection, transaction
from litefs_django.exceptions import ReadCanceled
from tests.support.project.models import Author
Author.objects.count()
connection.close()
if os.fork():
    print(os.wait()[1])
else:
    def read():
        try:
            with transaction.atomic():
                Author.objects.count()
                os.write(1, b"reading\\n")  # print() would mix the threads' lines
                while True:
                    time.sleep(0.05)
                    Author.objects.count()
        except ReadCanceled:
            canceled.append(1)
    canceled = []
    threads = [threading.Thread(target=read) for _ in range(3)]
    for thread in threads: thread.start()
    for thread in threads: thread.join()
    os._exit(len(canceled))
"""
    reader = start_python(pair.replica, code)
    assert reader.stdout is not None
    for _ in range(3):
        assert reader.stdout.readline() == "reading\n"
    write(pair)
    assert reader.stdout.readline() == f"{3 << 8}\n"


def test_a_transaction_with_a_closed_cursor(pair: Cluster, replica: DatabaseWrapper) -> None:
    with pytest.raises(ReadCanceled), transaction.atomic(using=replica.alias):  # noqa: PT012 - COMMIT raises it, too
        with replica.cursor() as cursor:
            cursor.execute("SELECT count(*) FROM cluster_author")
            cursor.fetchone()
        write(pair)
    assert authors(replica).filter(name="new").exists()


@pytest.mark.exhaustive
def test_a_connection_is_closed_meanwhile(pair: Cluster, start_python: StartPython) -> None:
    """Python crashes if one thread closes a connection while another runs a statement."""
    code = """
import sqlite3, threading
from contextlib import suppress
from django.db import connection
from tests.support.project.models import Author
def cancel():
    began.set()
    with suppress(sqlite3.ProgrammingError):
        raw.reads.cancel_reads()
for _ in range(100):
    connection.ensure_connection()
    raw, began = connection.connection, threading.Event()
    raw.execute("BEGIN")
    Author.objects.count()
    thread = threading.Thread(target=cancel)
    thread.start()
    began.wait()
    connection.close()
    thread.join()
"""
    process = start_python(pair.replica, code)
    assert (process.communicate(timeout=60)[1], process.returncode) == ("", 0)


def test_a_cursor_ends_while_the_thread_looks_at_it(replica: DatabaseWrapper) -> None:
    """An error in the callback of its weak reference would be a warning, which fails the test."""
    connection: Any = raw(replica)
    cursor = connection.execute("SELECT 1")
    (reference,) = connection.reads.cursors.copy()
    cursor.close()
    del cursor
    assert reference() is None
