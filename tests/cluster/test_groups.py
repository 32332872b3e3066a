"""Each way in which the last member of a group can end, and what the member before it gets."""

from __future__ import annotations

import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import IntegrityError, OperationalError, connections, transaction
from django.db.backends.signals import connection_created
from django.http import HttpRequest

from litefs_django import CommitOutcomeUnknown, current_request
from litefs_django.db.backends.sqlite3 import group_commit, group_queue
from litefs_django.db.backends.sqlite3.group_connection import GroupConnection
from litefs_django.db.backends.sqlite3.write_path import LockingConnection
from litefs_django.exceptions import ForwardRequest
from tests.cluster.connections import DjangoConnections, create_tables
from tests.cluster.models import Author, Book
from tests.cluster.nodes import StaticCluster
from tests.cluster.supervisor import Supervisor
from tests.machine import wait_until

pytestmark = pytest.mark.cluster

ALIAS = "groups"
authors = Author.objects.using(ALIAS)
note_writer = group_queue.GroupQueue.note_writer


class Pair:
    """Two threads. The second one begins its transaction while the first one's is open."""

    def __init__(self, cluster: StaticCluster, connect: DjangoConnections, threads: ThreadPoolExecutor) -> None:
        self.cluster = cluster
        self.options: dict[str, Any] = {}
        self._connect = connect
        self._threads = threads
        create_tables(connect(cluster.primary, alias=ALIAS))

    def run(
        self,
        second: Callable[[], object],
        first: Callable[[], object] = lambda: authors.create(name="first"),
        *,
        joins: bool = True,
    ) -> tuple[Future[Any], Future[Any]]:
        """`first` runs in an atomic block. Unless the second thread `joins`, nothing shows that it waits."""
        has_begun, is_connected = threading.Event(), threading.Event()
        queue = connections[ALIAS].connection.queue

        def lead() -> object:
            with transaction.atomic(ALIAS):
                result = first()
                has_begun.set()
                wait_until(lambda: queue.has_waiters or (not joins and is_connected.is_set()), "the second one waits")
            return result

        def follow() -> object:
            assert has_begun.wait(30)
            is_connected.set()
            return second()

        return self.start(lead), self.start(follow)

    def start(self, work: Callable[[], object]) -> Future[Any]:
        def connect_and_work() -> object:
            self._connect(self.cluster.primary, alias=ALIAS, **self.options).ensure_connection()
            return work()

        return self._threads.submit(connect_and_work)

    def names(self) -> set[str]:
        self.cluster.wait_equal()
        replica = self._connect(self.cluster.replicas[0]).alias
        return set(Author.objects.using(replica).values_list("name", flat=True))


@pytest.fixture
def supervisor(static_cluster: StaticCluster) -> Iterator[Supervisor]:
    with Supervisor(static_cluster.primary) as supervisor:
        yield supervisor


@pytest.fixture
def pair(
    static_cluster: StaticCluster,
    supervisor: Supervisor,
    django_connection: DjangoConnections,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Pair]:
    """Whether a group forms does not depend on the speed of the machine."""
    for name in ("note_writer", "is_quick"):
        monkeypatch.setattr(group_queue.GroupQueue, name, lambda *args: True)
    monkeypatch.setattr(group_commit, "_PATIENCE", 60)
    with ThreadPoolExecutor(2) as threads:
        yield Pair(static_cluster, django_connection, threads)


def in_block(*steps: Callable[[], object]) -> Callable[[], None]:
    def second() -> None:
        with transaction.atomic(ALIAS):
            assert connections[ALIAS].connection.group is not None
            for step in steps:
                step()

    return second


def write() -> None:
    authors.create(name="second")


def write_in_own_thread() -> None:
    """No other thread runs a statement with a parameter that needs an adapter."""
    with connections[ALIAS].cursor() as cursor:
        cursor.execute("INSERT INTO cluster_author (name) VALUES (%s)", [Adapted()])  # type: ignore[list-item]


class Adapted:
    def __init__(self) -> None:
        self._thread = threading.get_ident()

    def __conform__(self, protocol: object) -> str:
        return "second" if threading.get_ident() == self._thread else "another thread"


def sql(text: str) -> Callable[[], object]:
    return lambda: connections[ALIAS].cursor().execute(text).fetchall()


def fail() -> None:
    raise KeyboardInterrupt


@pytest.mark.parametrize("second", [write, write_in_own_thread, in_block(write)], ids=["statement", "adapter", "block"])
def test_one_commit(pair: Pair, second: Callable[[], None]) -> None:
    position: Any = pair.cluster.primary.position
    before = position().txid
    for future in pair.run(second):
        future.result()
    assert (position().txid, pair.names()) == (before + 1, {"first", "second"})


@pytest.mark.parametrize(
    ("second", "error", "is_saved"),
    [
        pytest.param(lambda: authors.create(name="first"), IntegrityError, False, id="unique"),
        pytest.param(lambda: Book.objects.using(ALIAS).create(author_id=9), IntegrityError, False, id="foreign key"),
        pytest.param(
            in_block(write, lambda: Book.objects.using(ALIAS).create(author_id=9)),
            IntegrityError,
            False,
            id="key in a block",
        ),
        pytest.param(lambda: authors.create(name="\ud800"), UnicodeEncodeError, False, id="invalid text"),
        pytest.param(in_block(write, fail), KeyboardInterrupt, False, id="interrupt"),
        pytest.param(in_block(write, sql("/* a */ rollback transaction")), None, False, id="own ROLLBACK"),
        pytest.param(in_block(write, sql("END")), None, True, id="own COMMIT"),
        pytest.param(in_block(write, lambda: connections[ALIAS].close()), None, False, id="close"),
        pytest.param(in_block(write, sql("CREATE TEMP TABLE t (x)")), None, True, id="temporary table"),
    ],
)
def test_the_first_member_is_saved(pair: Pair, second: Callable[[], None], error: Any, is_saved: bool) -> None:
    one, other = pair.run(second)
    assert (one.exception(), other.exception() and type(other.exception())) == (None, error)
    assert pair.names() == ({"first", "second"} if is_saved else {"first"})


def test_a_key_that_the_first_member_violates_stays_its_error(pair: Pair) -> None:
    """In a common transaction, the second member's row would make the key valid."""
    one, other = pair.run(write, lambda: Book.objects.using(ALIAS).create(author_id=1))
    assert (type(one.exception()), other.exception(), pair.names()) == (IntegrityError, None, {"second"})


def test_sqlite_rolls_back_everything(pair: Pair) -> None:
    one, other = pair.run(in_block(sql("INSERT OR ROLLBACK INTO cluster_author (name) VALUES ('first')")))
    with pytest.raises(OperationalError, match="Nothing was written: this transaction shared its commit"):
        one.result()
    assert (type(other.exception()), pair.names()) == (IntegrityError, set())


def test_no_group_forms_if_a_trigger_can_roll_back_everything(pair: Pair) -> None:
    sql("CREATE TRIGGER t BEFORE INSERT ON cluster_tag BEGIN SELECT RAISE(ROLLBACK, 'no'); END")()
    one, other = pair.run(transaction.atomic(ALIAS)(sql("INSERT INTO cluster_tag (name) VALUES ('a')")))
    assert (one.exception(), type(other.exception()), pair.names()) == (None, IntegrityError, {"first"})


def test_a_member_that_waits_for_the_one_before_it(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_commit, "MAX_WAIT", 0.2)
    futures: list[Future[Any]] = []
    futures += pair.run(in_block(write, lambda: wait_until(lambda: futures and futures[0].done(), "it has returned")))
    with pytest.raises(OperationalError, match="Nothing was written: this transaction was still open"):
        futures[1].result()
    assert (futures[0].exception(), pair.names()) == (None, {"first"})


@pytest.mark.parametrize("rolls_back", [False, True])
def test_litefs_stops_before_the_commit(pair: Pair, supervisor: Supervisor, rolls_back: bool) -> None:
    futures = pair.run(in_block(write, supervisor.say_down, lambda: transaction.set_rollback(rolls_back, ALIAS)))
    for future in futures[: 1 if rolls_back else 2]:
        with pytest.raises(OperationalError, match="Nothing was written"):
            future.result()
    futures[1].exception()
    assert pair.names() == set()


@pytest.mark.parametrize(
    ("second", "error"),
    [
        (write, CommitOutcomeUnknown),
        (in_block(write), CommitOutcomeUnknown),
        (in_block(authors.count), OperationalError),
        (in_block(write, lambda: transaction.set_rollback(True, ALIAS)), OperationalError),
    ],
    ids=["statement", "block", "reader", "rollback"],
)
def test_unknown_outcome(pair: Pair, second: Callable[[], None], error: type, monkeypatch: pytest.MonkeyPatch) -> None:
    """A member that has not written gets an error, too: it has read what may be lost."""

    def lose_role(connection: LockingConnection) -> None:
        raise connection._as_unknown_outcome("the standby is gone")

    monkeypatch.setattr(LockingConnection, "_wait_until_received", lose_role)
    assert [type(future.exception()) for future in pair.run(second)] == [CommitOutcomeUnknown, error]


@pytest.mark.parametrize(
    ("second", "has_written"),
    [(write, True), (in_block(write), True), (in_block(authors.count), False)],
    ids=["statement", "block", "reader"],
)
def test_each_request_knows_its_own_commit(pair: Pair, second: Callable[[], None], has_written: bool) -> None:
    def request() -> bool:
        with current_request.track_request(None, skips_cache_writes=False) as state:
            second()
        return state.has_written

    assert pair.run(request)[1].result() is has_written


def test_a_request_starts_again_if_its_group_is_lost(pair: Pair, supervisor: Supervisor) -> None:
    def request() -> None:
        with current_request.track_request(None, skips_cache_writes=False):
            in_block(write, supervisor.say_down)()

    assert type(pair.run(request)[1].exception()) is ForwardRequest


@pytest.mark.parametrize("is_first", [False, True])
def test_a_statement_during_which_litefs_stops(
    pair: Pair, supervisor: Supervisor, is_first: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The thread can write again later."""
    execute = group_commit._execute

    def execute_and_kill(*args: Any) -> Any:
        monkeypatch.setattr(group_commit, "_execute", execute)
        result = execute(*args)
        supervisor.kill()
        return result

    def second() -> None:
        monkeypatch.setattr(group_commit, "_execute", execute_and_kill)
        with pytest.raises(OperationalError):
            write_in_own_thread()
        supervisor.start()
        write()

    if is_first:
        connections[ALIAS].close()  # the schema editor has run PRAGMAs
        second()
    else:
        one, other = pair.run(second)
        assert (type(one.exception()), other.exception()) == (OperationalError, None)
    assert pair.names() == {"second"}


class TaskTimeout(Exception):
    """Huey raises its timeout in a thread at any moment."""


def interrupt_once(monkeypatch: pytest.MonkeyPatch, owner: object, name: str, *, after_call: bool = False) -> None:
    """Raise TaskTimeout instead of the next call of this function, or after it."""
    original = getattr(owner, name)

    def interrupt(*args: Any) -> None:
        monkeypatch.setattr(owner, name, original)
        if after_call:
            original(*args)
        raise TaskTimeout

    monkeypatch.setattr(owner, name, interrupt)


@pytest.mark.parametrize(
    ("owner", "name", "first_error", "names"),
    [
        (GroupConnection, "add_member", OperationalError, set()),
        (GroupConnection, "begin_member", OperationalError, set()),
        (group_commit, "_execute", None, {"first"}),
        (LockingConnection, "_confirm_commit", CommitOutcomeUnknown, {"first", "second"}),
        (LockingConnection, "_wait_until_received", None, {"first", "second"}),
        (group_queue.Group, "end", CommitOutcomeUnknown, {"first", "second"}),
    ],
)
def test_the_last_member_is_interrupted(
    pair: Pair, owner: object, name: str, first_error: Any, names: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    interrupt_once(monkeypatch, owner, name)
    monkeypatch.setattr(group_commit, "MAX_WAIT", 1 if name == "end" else 60)
    one, other = pair.run(write_in_own_thread)
    assert (one.exception() and type(one.exception()), type(other.exception())) == (first_error, TaskTimeout)
    assert pair.names() == names


@pytest.mark.parametrize(
    ("owner", "name", "second_error", "names"),
    [
        (group_queue.Result, "of", None, {"second"}),
        (group_queue.GroupQueue, "admit", None, {"second"}),
        (LockingConnection, "_confirm_commit", CommitOutcomeUnknown, {"first", "second"}),
        (LockingConnection, "_wait_until_received", None, {"first", "second"}),
    ],
)
def test_a_thread_is_interrupted_after_it_has_run_another_statement(
    pair: Pair, owner: object, name: str, second_error: Any, names: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    interrupt_once(monkeypatch, owner, name, after_call=name in ("of", "admit"))
    one, other = pair.run(write)
    assert (type(one.exception()), other.exception() and type(other.exception())) == (TaskTimeout, second_error)
    assert pair.names() == names


def test_a_rollback_after_the_statement_of_another_thread(pair: Pair) -> None:
    """It undoes that statement, too. So its thread must not get a success for it."""

    def first() -> None:
        connection: Any = connections[ALIAS].connection
        connection.prepare_for_groups()
        authors.create(name="first")
        has_begun.set()
        wait_until(lambda: connection.queue.first_statement, "the second one waits")
        assert connection.can_be_continued()
        connection.run_statements(max_age=60)
        assert authors.filter(name="second").exists()
        raise TaskTimeout

    def second() -> None:
        assert has_begun.wait(30)
        write()

    has_begun = threading.Event()
    futures = pair.start(transaction.atomic(ALIAS)(first)), pair.start(second)
    assert (type(futures[0].exception()), futures[1].exception()) == (OperationalError, None)
    assert pair.names() == {"second"}


def test_a_thread_stops_waiting_while_its_statement_runs(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """The statement is saved once."""
    admit = group_queue.GroupQueue.admit

    def time_out_first(queue: group_queue.GroupQueue, statement: group_queue.Statement, group: Any) -> bool:
        statement.wake.release()
        wait_until(lambda: not queue.has_waiters, "it has left the queue")
        return admit(queue, statement, group)

    monkeypatch.setattr(group_queue.GroupQueue, "admit", time_out_first)
    for future in pair.run(write):
        future.result()
    assert pair.names() == {"first", "second"}


def test_a_slow_statement_does_not_wait_behind_itself(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another thread runs it for longer than its own thread would wait."""
    run, runs = group_queue.Result.of, []

    def run_slowly(*args: Any) -> group_queue.Result:
        runs.append(args)
        time.sleep(2.5)
        return run(*args)

    monkeypatch.setattr(group_queue.Result, "of", run_slowly)
    monkeypatch.setattr(group_commit, "_PATIENCE", 2)
    for future in pair.run(write):
        future.result()
    assert (len(runs), pair.names()) == (1, {"first", "second"})


def test_custom_converters_run_in_the_calling_thread(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sqlite3.converters, "THREAD", lambda value: threading.get_ident())
    insert = sql("""INSERT INTO cluster_author (name) VALUES ('second') RETURNING id AS "id [thread]" """)
    assert pair.run(lambda: insert() == [(threading.get_ident(),)])[1].result()


def test_a_statement_that_inserts_nothing_keeps_its_rowid(pair: Pair) -> None:
    def second() -> object:
        with connections[ALIAS].cursor() as cursor:
            rowid = cursor.execute("INSERT OR IGNORE INTO cluster_author (name) VALUES ('first')").lastrowid
        return rowid, sql("SELECT last_insert_rowid(), changes()")()

    assert pair.run(second)[1].result() == (0, [(0, 0)])


def test_hooks_of_an_interrupted_commit_do_not_run_later(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    def first() -> None:
        transaction.on_commit(lambda: None, ALIAS)
        wrappers.append(connections[ALIAS])
        authors.create(name="first")

    wrappers: list[Any] = []
    interrupt_once(monkeypatch, group_queue.GroupQueue, "admit")
    one, other = pair.run(write, first)
    assert (type(one.exception()), other.exception(), wrappers[0].run_on_commit) == (TaskTimeout, None, [])


def test_sqlite_rolls_back_everything_in_the_statement_of_another_thread(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SQLite may do that if the disk is full."""
    run = group_queue.Result.of

    def roll_back(cursor: sqlite3.Cursor, *args: Any) -> None:
        monkeypatch.setattr(group_queue.Result, "of", run)
        cursor.execute("INSERT OR ROLLBACK INTO cluster_author (name) VALUES ('first')")

    monkeypatch.setattr(group_queue.Result, "of", roll_back)
    one, other = pair.run(write)
    with pytest.raises(OperationalError, match="Nothing was written: this transaction shared its commit"):
        one.result()
    assert (other.exception(), pair.names()) == (None, {"second"})


def test_a_transaction_that_a_savepoint_has_begun_is_not_given_away(pair: Pair) -> None:
    """The RELEASE of the next member's nested block would count as the commit."""
    connection: Any = connections[ALIAS]
    connection.connection.prepare_for_groups()
    sql("SAVEPOINT own")()
    write()
    assert not connection.connection.can_be_continued()
    connection.rollback()


def test_a_transaction_without_sqlites_write_lock_is_not_given_away(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another program could make the next member's write fail."""
    connection: Any = connections[ALIAS]
    connection.connection.prepare_for_groups()
    monkeypatch.setattr(group_queue.GroupQueue, "note_writer", lambda queue: False)
    for request, expected in ((None, True), (HttpRequest(), False)):
        with current_request.track_request(request, skips_cache_writes=False), transaction.atomic(ALIAS):
            sql("DELETE FROM cluster_book")()
            assert connection.connection.can_be_continued() is expected


def alone() -> None:
    with transaction.atomic(ALIAS):
        assert connections[ALIAS].connection.group is None
        write()


@pytest.mark.parametrize(
    "change",
    [
        lambda raw: raw,
        lambda raw: raw.cursor(),
        lambda raw: raw.create_function("mine", 0, str),
        lambda raw: raw.execute("PRAGMA recursive_triggers = ON").close(),
        lambda raw: setattr(raw, "row_factory", sqlite3.Row),
    ],
)
def test_a_connection_with_its_own_state_takes_no_part(pair: Pair, change: Callable[[Any], object]) -> None:
    def second() -> object:
        kept = change(connections[ALIAS].connection)
        alone()
        return kept

    for future in pair.run(second, joins=False):
        future.result()


def test_functions_of_a_receiver_stay_with_their_connection(pair: Pair) -> None:
    def add_function(connection: Any, **kwargs: Any) -> None:
        connection.connection.create_function("user", 0, threading.get_ident)

    connection_created.connect(add_function)
    try:
        for future in pair.run(alone, joins=False):
            future.result()
    finally:
        connection_created.disconnect(add_function)


def test_the_option(pair: Pair, django_connection: DjangoConnections) -> None:
    pair.options = {"group_commit": False}
    for future in pair.run(alone, joins=False):
        future.result()
    with pytest.raises(ImproperlyConfigured, match=r"'group_commit'] is 'no'. Use True or False"):
        django_connection(pair.cluster.primary, group_commit="no").ensure_connection()


def test_threads_expect_company_after_a_slow_group(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the first one to return would commit alone, and make the next group wait even longer."""
    queue = connections[ALIAS].connection.queue
    monkeypatch.setattr(group_queue, "_BUSY", 60)
    for future in pair.run(write):
        future.result()
    assert note_writer(queue)


def test_a_block_of_a_get_request_counts_as_a_writer_once_it_writes(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    noted: list[object] = []
    monkeypatch.setattr(group_queue.GroupQueue, "note_writer", lambda queue: noted.append(queue))
    with current_request.track_request(HttpRequest(), skips_cache_writes=False), transaction.atomic(ALIAS):
        assert (authors.exists(), noted) == (False, [])
        write()
        assert noted


def test_code_joins_only_after_it_has_been_quick() -> None:
    queue, answers = group_queue.GroupQueue(), []
    for seconds in (0.001, 1, *[0.001] * 10):
        answers.append(queue.is_quick("view"))
        queue.note_duration("view", seconds)
    assert [*answers, queue.is_quick("view")] == [False, True, *[False] * 10, True]
