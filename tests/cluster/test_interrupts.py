"""A signal handler's exception at each point of a write or a read. Afterwards the idle process is in nobody's way."""

import gc
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext, suppress
from typing import Any

import pytest
from django.db import IntegrityError, transaction
from django.http import HttpRequest

from litefs_django.db.backends.sqlite3 import pool
from litefs_django.db.backends.sqlite3.reading import read_lock
from litefs_django.db.backends.sqlite3.writing import standby_wait
from litefs_django.db.current_request import RequestState
from litefs_django.ipc import unfinished_requests
from litefs_django.monitoring import query_metrics  # noqa: F401  # its receiver and its wrapper are interrupted, too
from litefs_django.system import file_lock, metric_locks
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections
from tests.support.interrupts import Interrupter
from tests.support.locks import assert_free, writer_lock
from tests.support.machine import wait_until
from tests.support.node import Node

pytestmark = [
    pytest.mark.django_db(databases=[]),
    pytest.mark.timeout(900),  # each point has several replicated writes
    # Python only reports an exception in __del__, and a KeyError in a thread whose start was interrupted.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
]

BOTH = "UPDATE cluster_counter SET value = value + 1"
ONE = f"{BOTH} WHERE name = %s"
NOTHING = f"{BOTH} WHERE 0"  # it takes all locks, and waits for the standby
VALUES = "SELECT value FROM cluster_counter"


class Timeout(Exception):
    pass


def execute(connection: Any, sql: str, *parameters: str) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters)
        return list(cursor.fetchall())


class Site:
    """A connection that is interrupted, and one of another thread on the primary. Two counters are always equal."""

    def __init__(self, cluster: Cluster, connect: DjangoConnections, thread: ThreadPoolExecutor) -> None:
        self.cluster, self.connect, self._thread = cluster, connect, thread
        self.waits: list[int] = []  # the threads that have waited for the standby
        self.connection: Any = None
        self.other: Any = thread.submit(connect, cluster.primary, alias="other").result()
        self.in_other_thread("INSERT INTO cluster_counter (name, value) VALUES ('a', 0), ('b', 0)")

    def open(self, node: Node) -> None:
        self.connection = self.connect(node, alias="interrupted")
        self.connection.ensure_connection()

    def in_other_thread(self, sql: str) -> list[Any]:
        return self._thread.submit(execute, self.other, sql).result(timeout=30)

    def value(self) -> int:
        (a,), (b,) = self.in_other_thread(VALUES)
        assert a == b, "a part of a transaction is saved"
        return int(a)

    def check_locks(self) -> None:
        assert_free(self.connection)
        if below := self.connection.connection:
            for lock in (below.operation_lock, below.reads.statement_lock, below.read_lock.mutex):
                assert self._thread.submit(lambda it: it.acquire(timeout=5) and not it.release(), lock).result()

    @contextmanager
    def other_writer(self) -> Iterator[None]:
        """Hold the writer lock until a thread waits for it."""
        path, has_ended = writer_lock(self.connection), threading.Event()
        lock, waiters = file_lock.FileLock(path), file_lock._queue(path.stat())._waiters

        def hold() -> None:
            with closing(lock):
                while not has_ended.wait(0.001) and not waiters:
                    pass

        assert lock.acquire(30)
        holder = self._thread.submit(hold)
        try:
            yield
        finally:
            has_ended.set()
            holder.result()

    def check_next_write(self) -> None:
        self.waits.clear()
        execute(self.connection, NOTHING)
        assert self.waits == [threading.get_ident()], "the next write does not wait for the standby"
        assert self.connection.get_autocommit()
        assert not self.connection.connection.in_transaction


@pytest.fixture
def counters(cluster: Cluster, django_connection: DjangoConnections, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    def wait_for_commit(*args: Any) -> None:
        wait(*args)
        site.waits.append(threading.get_ident())

    wait = standby_wait.wait_for_commit
    with ThreadPoolExecutor(1) as thread:
        site = Site(cluster, django_connection, thread)
        monkeypatch.setattr(standby_wait, "wait_for_commit", wait_for_commit)
        monkeypatch.setattr(metric_locks, "_ABANDONED", 0.02)
        yield site
    pool.close_unused()
    for lock in read_lock._locks.values():
        with lock.mutex:
            lock.close()


def single(site: Site) -> None:
    execute(site.connection, BOTH)


def returning(site: Site) -> None:
    execute(site.connection, f"{BOTH} RETURNING value")


def many(site: Site) -> None:
    with site.connection.cursor() as cursor:
        cursor.executemany(f"{BOTH} WHERE %s", [[0], [1]])


def failing(site: Site) -> None:
    with suppress(IntegrityError):
        execute(site.connection, "UPDATE cluster_counter SET name = 'a', value = value + 1")


def in_group(site: Site) -> None:
    writers = site.connection.connection.find_queue().writers
    writers.add("another thread")
    try:
        single(site)
    finally:
        writers.discard("another thread")


def after_waiting(site: Site) -> None:
    """The test lets another holder have the writer lock."""
    single(site)


def block(site: Site) -> None:
    with transaction.atomic("interrupted"):
        execute(site.connection, ONE, "a")
        with transaction.atomic("interrupted"):
            execute(site.connection, f"{ONE} RETURNING value", "b")


def rolled_back(site: Site) -> None:
    with suppress(LookupError), transaction.atomic("interrupted"):
        execute(site.connection, ONE, "a")
        raise LookupError


def partly_rolled_back(site: Site) -> None:
    with transaction.atomic("interrupted"), suppress(BaseException), transaction.atomic("interrupted"):
        execute(site.connection, ONE, "a")
        raise LookupError


def opened_and_closed(site: Site) -> None:
    site.connection.close()
    site.connection.ensure_connection()


def closed_in_transaction(site: Site) -> None:
    with transaction.atomic("interrupted"):
        execute(site.connection, ONE, "a")
        site.connection.close()


def reused(site: Site) -> None:
    """The test lets this process serve requests."""
    opened_and_closed(site)


def read(site: Site) -> None:
    site.connection.connection.read_lock._expires_at = 0  # so that each read takes it
    execute(site.connection, VALUES)


def read_in_block(site: Site) -> None:
    with transaction.atomic("interrupted"):
        read(site)


Work = Callable[[Site], None]
# The work, and what it adds to the counters.
ON_PRIMARY: dict[Work, int] = {
    **dict.fromkeys([single, returning, many, in_group, after_waiting, block], 1),
    **dict.fromkeys([failing, rolled_back, partly_rolled_back, closed_in_transaction], 0),
    **dict.fromkeys([opened_and_closed, reused, read], 0),
}
# The first work ends like the second, which has all points. So it needs only those that are its own.
VARIANT_OF: dict[Work, Work] = {
    **dict.fromkeys([returning, many, in_group, after_waiting], single),
    **dict.fromkeys([partly_rolled_back, closed_in_transaction], rolled_back),
}


@pytest.fixture(params=["quick", pytest.param("all", marks=pytest.mark.exhaustive)])
def interrupter(request: pytest.FixtureRequest, work: Work, monkeypatch: pytest.MonkeyPatch) -> Iterator[Interrupter]:
    """The quick tests have each point of a single write, and a sample of the others."""
    if work in (reused, read, read_in_block):
        monkeypatch.setattr(read_lock, "_serving", {os.getpid()})
    if request.param == "all":
        # The other works run little code that these three do not.
        yield Interrupter(KeyboardInterrupt, depth=2 if work in (single, block, read) else 1)
    else:
        yield Interrupter(Timeout, depth=1, step=1 if work is single else 20)
    gc.collect()  # an interrupted `with` can leave a file open, whose warning would fail a later test


@pytest.mark.slow
@pytest.mark.parametrize("work", ON_PRIMARY)
def test_on_the_primary(counters: Site, interrupter: Interrupter, work: Work) -> None:
    counters.open(counters.cluster.primary)
    if interrupter.has_all_points and work in VARIANT_OF:
        with RequestState(HttpRequest(), is_write=True).as_current():
            interrupter.skip_points_of(lambda: VARIANT_OF[work](counters))
    value = counters.value()
    for _ in interrupter.points():
        counters.waits.clear()
        with (
            counters.other_writer() if work is after_waiting else nullcontext(),
            RequestState(HttpRequest(), is_write=True).as_current() as request,
        ):
            has_returned = interrupter.run(lambda: work(counters))
        with interrupter.naming_the_point():
            if has_returned and ON_PRIMARY[work]:  # the error of a metric is ignored
                assert threading.get_ident() in counters.waits, "the write has not waited for the standby"
            counters.check_locks()
            counters.in_other_thread(NOTHING)
            counters.check_next_write()
            before, value = value, counters.value()
            assert value - before in {ON_PRIMARY[work], ON_PRIMARY[work] if has_returned else 0}
            assert request.has_written or value == before, "the request could run again"
            assert not unfinished_requests.has_running(
                counters.cluster.primary.run_path, unfinished_requests.Kind.PARTLY_SAVED
            )
    assert interrupter.count > 5


@pytest.mark.slow
@pytest.mark.parametrize("work", [read, read_in_block, reused])
def test_on_a_replica(counters: Site, interrupter: Interrupter, work: Work) -> None:
    primary, replica = counters.cluster.primary, counters.cluster.replica
    counters.open(replica)
    for _ in interrupter.points():
        interrupter.run(lambda: work(counters))
        with interrupter.naming_the_point():
            counters.check_locks()
            counters.in_other_thread(BOTH)
            wait_until(lambda: replica.position() == primary.position(), "replication continues", timeout=5)
            assert execute(counters.connection, VALUES) == [(counters.value(),)] * 2
    assert interrupter.count > 5


@pytest.mark.slow
def test_a_commit_lock_that_is_left_behind_skips_nothing(counters: Site) -> None:
    """Several signals in a row can interrupt each attempt to release it."""
    counters.open(counters.cluster.primary)
    counters.connection.connection.transaction.locks.take_commit_lock(lambda: False)
    counters.check_next_write()
    counters.check_locks()
