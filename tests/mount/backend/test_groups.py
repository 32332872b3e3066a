"""Statements that wait at the same time: which ones share a commit, and what each gets if something fails."""

import ctypes
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import IntegrityError, OperationalError, ProgrammingError, connections
from django.db.backends.sqlite3 import base
from django.db.models import TextChoices
from django.http import HttpRequest

from litefs_django import CommitOutcomeUnknown
from litefs_django.cluster.standby.received_file import ReceivedFile
from litefs_django.db.backends.sqlite3.writing import group_connection, group_queue, standby_wait
from litefs_django.db.backends.sqlite3.writing.confirmation import Confirmation
from litefs_django.db.backends.sqlite3.writing.group_connection import GroupConnection
from litefs_django.db.backends.sqlite3.writing.outcome_wait import OutcomeWait, Undecided
from litefs_django.db.current_request import RequestState
from litefs_django.exceptions import ForwardRequest
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections, create_tables, run_python
from tests.support.locks import assert_free, commit_lock, held, writer_lock
from tests.support.machine import wait_until
from tests.support.project.models import Author, Book
from tests.support.supervisor import Supervisor

ALIAS = "groups"
authors = Author.objects.using(ALIAS)


class Name(TextChoices):
    B = "b"


class Groups:
    """A database whose statements join a group whenever they may, as if another thread kept writing."""

    def __init__(self, cluster: Cluster, connect: DjangoConnections, supervisor: Supervisor) -> None:
        self.cluster, self.supervisor, self._connect = cluster, supervisor, connect
        create_tables(self.connect())
        connections[ALIAS].close()

    def connect(self, **options: Any) -> Any:
        options.setdefault("timeout", 60)
        connection = self._connect(self.cluster.primary, alias=ALIAS, **options)
        connection.ensure_connection()
        if connection.connection.find_queue:
            self.queue = connection.connection.find_queue()
            self.queue.writers.add("another thread")
        return connection

    def run(self, *writes: Callable[[], object]) -> list[Any]:
        """Run the writes in one group, in this order. Return the types of their errors."""
        futures: list[Future[Any]] = []
        with ThreadPoolExecutor(len(writes)) as threads, held(writer_lock(self.connect())):
            for write in writes:
                futures.append(threads.submit(lambda write: (self.connect(), write()), write))
                wait_until(lambda: len(self.queue._waiting) == len(futures), "the statement waits", timeout=30)
        return [each.exception() and type(each.exception()) for each in futures]

    def txid(self) -> int:
        position: Any = self.cluster.primary.position()
        return int(position.txid)

    def names(self) -> str:
        self.cluster.wait_equal()
        replica = self._connect(self.cluster.replica).alias
        return "".join(sorted(Author.objects.using(replica).values_list("name", flat=True)))


@pytest.fixture
def groups(pair: Cluster, django_connection: DjangoConnections, monkeypatch: pytest.MonkeyPatch) -> Iterator[Groups]:
    monkeypatch.setattr(group_queue, "_MAX_WORK", 60)
    monkeypatch.setattr(group_queue, "_MAX_AGE", 60)
    monkeypatch.setattr(group_connection, "_SLOW", 60)
    with Supervisor(pair.primary) as supervisor:
        yield Groups(pair, django_connection, supervisor)
    for queue in list(group_queue._unused):
        queue.close_connection()


def create(name: str) -> Callable[[], object]:
    return partial(authors.create, name=name)


def sql(text: str, *parameters: Any) -> Callable[[], object]:
    return lambda: connections[ALIAS].cursor().execute(text, parameters).fetchall()


def in_request(states: list[Any], write: Callable[[], object]) -> Callable[[], None]:
    def view() -> None:
        with RequestState(HttpRequest(), may_restart=True).as_current() as state:
            states.append(state)
            write()

    return view


def before_first_call(monkeypatch: pytest.MonkeyPatch, owner: object, name: str, action: Callable[[], object]) -> None:
    original = getattr(owner, name)

    def call(*args: Any, **kwargs: Any) -> Any:
        monkeypatch.setattr(owner, name, original)
        action()
        return original(*args, **kwargs)

    monkeypatch.setattr(owner, name, call)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("second", "error", "names", "commits"),
    [
        (create("b"), None, "abc", 1),
        (create(Name.B), None, "abc", 1),
        (sql("/* text */ replace into cluster_author (name) values (%s)", "b"), None, "abc", 1),
        (create("a"), IntegrityError, "ac", 1),
        (create("\ud800"), UnicodeEncodeError, "ac", 1),
        (sql("DELETE FROM cluster_author; COMMIT"), ProgrammingError, "ac", 1),
        (lambda: Book.objects.using(ALIAS).create(author_id=9), IntegrityError, "ac", 1),
        (sql("INSERT OR FAIL INTO cluster_author (name) VALUES ('b'), ('a')"), IntegrityError, "abc", 2),
        (sql("INSERT OR ROLLBACK INTO cluster_author (name) VALUES ('b'), ('b')"), IntegrityError, "ac", 2),
        (sql('INSERT INTO cluster_author (name) VALUES ("Changes" /**/ ())'), None, "0ac", 2),
        (sql("INSERT INTO cluster_author (name) SELECT count(*) FROM sqlite_temp_master"), None, "0ac", 2),
        (sql("INSERT INTO cluster_author (name) SELECT count(*) FROM pragma_database_list"), None, "1ac", 2),
    ],
)
def test_a_statement_between_two_others(groups: Groups, second: Any, error: Any, names: str, commits: int) -> None:
    before = groups.txid()
    assert groups.run(create("a"), second, create("c")) == [None, error, None]
    assert (groups.names(), groups.txid() - before) == (names, commits)


def test_no_statement_sees_a_row_that_violates_a_key(groups: Groups) -> None:
    """COMMIT would not notice, because the second statement deletes it."""
    orphan = partial(Book.objects.using(ALIAS).create, author_id=9)
    assert groups.run(orphan, sql("DELETE FROM cluster_book")) == [IntegrityError, None]


@pytest.mark.parametrize("prefix", [";", "\ufeff", "/* a */ ; /* b */"])
def test_a_statement_whose_rows_sqlite3_does_not_count(groups: Groups, prefix: str) -> None:
    connection = groups.connect()
    cursor = connection.cursor().execute(f"{prefix}INSERT INTO cluster_author (name) VALUES ('a'), ('b')")
    assert (cursor.rowcount, connection.connection.counters.pending) == (-1, None)
    assert cursor.execute("SELECT changes()").fetchall() == [(2,)]


def test_a_slow_statement_runs_alone(groups: Groups, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_connection, "_SLOW", 0)
    numbers = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i FROM n LIMIT 99999)"
    before = groups.txid()
    assert (
        groups.run(create("a"), sql(f"INSERT INTO cluster_author (name) {numbers} SELECT sum(i) FROM n")) == [None] * 2
    )
    assert (groups.names(), groups.txid() - before) == ("99999a", 2)


@pytest.mark.parametrize(
    ("limit", "seconds", "commits"), [("_MAX_WORK", 0.05, 1), ("_MAX_WORK", 1e-5, 3), ("_MAX_AGE", 0.05, 3)]
)
def test_the_limits_of_a_group(
    groups: Groups, monkeypatch: pytest.MonkeyPatch, limit: str, seconds: float, commits: int
) -> None:
    """On a busy machine, the group's thread waits for a core between two statements."""

    def run_late(*args: Any, run: Any = GroupConnection.run) -> Any:
        time.sleep(0.06)
        return run(*args)

    monkeypatch.setattr(group_queue, limit, seconds)
    monkeypatch.setattr(GroupConnection, "run", run_late)
    before = groups.txid()
    assert groups.run(*map(create, "abc")) == [None] * 3
    assert (groups.names(), groups.txid() - before) == ("abc", commits)


def test_each_request_knows_its_own_commit(groups: Groups) -> None:
    states: list[Any] = []
    groups.run(*(in_request(states, create(name)) for name in "aab"))
    assert [each.has_written for each in states] == [True, False, True]


def test_litefs_stops_before_the_commit(groups: Groups, monkeypatch: pytest.MonkeyPatch) -> None:
    before_first_call(monkeypatch, GroupConnection, "commit", groups.supervisor.kill)
    assert groups.run(create("a"), in_request([], create("b"))) == [OperationalError, ForwardRequest]
    groups.supervisor.start()
    assert (groups.run(create("c"), create("d")), groups.names()) == ([None, None], "cd")


def test_litefs_stops_after_the_commit(groups: Groups, monkeypatch: pytest.MonkeyPatch) -> None:
    states: list[Any] = []
    before_first_call(monkeypatch, Confirmation, "confirm", groups.supervisor.kill)
    errors = groups.run(*(in_request(states, create(name)) for name in "aab"))
    assert errors == [CommitOutcomeUnknown, ForwardRequest, CommitOutcomeUnknown]
    assert [bool(each.unknown_commit_error) for each in states] == [True, False, True]


def test_each_caller_waits_for_the_standby(groups: Groups, monkeypatch: pytest.MonkeyPatch) -> None:
    """This cluster has no standby, so its answer is faked."""
    monkeypatch.setattr(ReceivedFile, "grant", lambda file: 7)
    monkeypatch.setattr(standby_wait, "wait_for_commit", wait := Mock(side_effect=standby_wait.NotOnStandby("gone")))
    monkeypatch.setattr(OutcomeWait, "is_saved", Mock(side_effect=[False, Undecided("time is up")]))
    states: list[Any] = []
    errors = groups.run(*(in_request(states, create(name)) for name in "ab"))
    assert set(errors) == {OperationalError, CommitOutcomeUnknown}
    assert [state.saved_commits for state in states if state.unknown_commit_error is None] == [0]
    assert [call.args[2:] for call in wait.call_args_list] == [(7, groups.txid())] * 2


@pytest.mark.parametrize(
    ("owner", "name", "error"), [(GroupConnection, "run", None), (Confirmation, "confirm", CommitOutcomeUnknown)]
)
def test_the_thread_fails(
    groups: Groups, owner: object, name: str, error: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    before_first_call(monkeypatch, owner, name, Mock(side_effect=MemoryError))
    assert groups.run(create("a"), create("b")) == [error] * 2
    assert (groups.run(create("c")), groups.names()) == ([None], "abc")


@pytest.mark.parametrize("lock", [writer_lock, commit_lock])
def test_timeout(groups: Groups, lock: Any) -> None:
    connection = groups.connect(timeout=0.2)
    with held(lock(connection)), pytest.raises(OperationalError, match="database is locked"):
        authors.create(name="a")
    assert_free(connection)
    assert groups.names() == ""


@pytest.mark.slow
@pytest.mark.parametrize(("moment", "names"), [("begin", ""), ("commit", "a")])
def test_the_outcome_is_decided_before_an_interrupt_is_raised(groups: Groups, moment: str, names: str) -> None:
    code = f"""
import signal, threading, time
from django.db import connection
from tests.support.project.models import Author
from litefs_django.db.backends.sqlite3.writing.group_connection import GroupConnection
def interrupt(*args, original=GroupConnection.{moment}):
    time.sleep(0.1)
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    caught.wait({1 if names else 30})
    return original(*args)
GroupConnection.{moment}, caught = interrupt, threading.Event()
connection.ensure_connection()
connection.connection.find_queue().writers.add("another thread")
try:
    Author.objects.create(name="a")
except KeyboardInterrupt:
    print("saved:", *Author.objects.all())
caught.set()
[each.join() for each in threading.enumerate() if each.name == "litefs-groups"]
"""
    assert (run_python(groups.cluster.primary, code).split(), groups.names()) == (["saved:", *names], names)


def test_an_interrupt_does_not_keep_the_lock_of_the_queue(groups: Groups) -> None:
    """Python 3.14 can raise it between __enter__ and the block. A real signal rarely hits that, so it is faked."""
    code = """
from django.db import connection
from tests.support.project.models import Author
connection.ensure_connection()
queue = connection.connection.find_queue()
queue.writers.add("another thread")
def interrupt(statement):
    del queue._add
    queue._lock.__enter__()
    raise KeyboardInterrupt
queue._add = interrupt
try:
    Author.objects.create(name="a")
except KeyboardInterrupt:
    Author.objects.create(name="b")
print(connection.connection.counters.pending)
"""
    assert (run_python(groups.cluster.primary, code), groups.names()) == ("(1, 1)\n", "b")


def test_the_process_exits_while_a_group_begins(groups: Groups) -> None:
    code = """
import signal, threading, time
from django.db import connection
from tests.support.project.models import Author
from litefs_django.db.backends.sqlite3.reading.long_reads import OpenReads
def interrupt(reads):
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    time.sleep(600)
connection.ensure_connection()
connection.connection.find_queue().writers.add("another thread")
OpenReads.raise_if_canceled = interrupt  # BEGIN calls it, with the writer lock and the statement lock
try:
    Author.objects.create(name="a")
except KeyboardInterrupt:
    print("exiting")
"""
    assert (run_python(groups.cluster.primary, code), groups.names()) == ("exiting\n", "")


def test_the_timeout_of_a_task_ends_the_wait(groups: Groups) -> None:
    """Huey and Dramatiq raise it in the task's thread."""
    with ThreadPoolExecutor(1) as threads, held(writer_lock(groups.connect())):
        thread = threads.submit(threading.get_ident).result()
        task = threads.submit(lambda: (groups.connect(), authors.create(name="a")))
        wait_until(lambda: groups.queue._waiting, "the statement waits")
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(LookupError))
        assert type(task.exception(timeout=30)) is LookupError
    assert (groups.run(create("b")), groups.names()) == ([None], "b")


def test_a_signal_handler_writes_while_its_thread_joins(groups: Groups, monkeypatch: pytest.MonkeyPatch) -> None:
    groups.connect()
    before_first_call(monkeypatch, threading.Thread, "start", create("b"))
    authors.create(name="a")
    assert groups.names() == "ab"


def test_a_busy_connection_is_replaced(groups: Groups, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_queue, "_LIFETIME", 0)
    assert groups.run(create("a")) == [None]
    assert groups.queue not in group_queue._unused


def test_the_database_is_created_again(groups: Groups) -> None:
    connection = groups.connect()
    authors.create(name="a")
    groups.queue.writers.clear()
    connection.close()
    groups.cluster.primary.database().unlink()
    create_tables(connection)
    assert not authors.exists()


def test_a_child_process_inherits_no_connection(groups: Groups) -> None:
    code = """
import os, psutil
from django.db import connection
from tests.support.project.models import Author
connection.ensure_connection()
connection.connection.find_queue().writers.add("another thread")
Author.objects.create(name="a")
connection.close()
if not os.fork():
    os._exit(sum(file.path.endswith("-shm") for file in psutil.Process().open_files()))
print(os.wait()[1])
"""
    assert run_python(groups.cluster.primary, code) == "0\n"


CHANGES: dict[str, Callable[[Any, Any], object]] = {
    "nothing": lambda db, patch: None,
    "unfetched rows": lambda db, patch: db.cursor().execute("SELECT * FROM sqlite_master"),
    "function": lambda db, patch: db.connection.create_function("mine", 0, str),
    "pragma": lambda db, patch: db.cursor().execute("PRAGMA recursive_triggers = ON").close(),
    "row_factory": lambda db, patch: setattr(db.connection, "row_factory", sqlite3.Row),
    "text_factory": lambda db, patch: setattr(db.connection, "text_factory", bytes),
    "shared": lambda db, patch: db.inc_thread_sharing(),
    "no autocommit": lambda db, patch: db.set_autocommit(False),
    "transaction": lambda db, patch: db.cursor().execute("SAVEPOINT a").close(),
    "converter": lambda db, patch: patch.setitem(sqlite3.converters, "INTEGER", int),
    "adapter": lambda db, patch: patch.setitem(sqlite3.adapters, (str, sqlite3.PrepareProtocol), str.upper),
}


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
def test_a_changed_connection_takes_no_part(groups: Groups, change: str, monkeypatch: pytest.MonkeyPatch) -> None:
    before_first_call(monkeypatch, GroupConnection, "run", run := Mock())
    _kept = CHANGES[change](groups.connect(), monkeypatch)
    authors.create(name="a")
    assert run.called == (change == "nothing")


def test_a_function_from_a_patch_of_djangos_backend(groups: Groups, monkeypatch: pytest.MonkeyPatch) -> None:
    def connect(self: Any, options: Any, original: Any = base.DatabaseWrapper.get_new_connection) -> Any:
        connection = original(self, options)
        connection.create_function("lower", 1, str.lower)
        return connection

    monkeypatch.setattr(base.DatabaseWrapper, "get_new_connection", connect)
    groups.connect()
    assert sql("INSERT INTO cluster_author (name) VALUES (lower('Ä')) RETURNING name")() == [("ä",)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "takes_part"),
    [
        ({"init_command": "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA temp_store = MEMORY"}, True),
        ({"init_command": "PRAGMA foreign_keys = OFF"}, True),
        ({"init_command": "CREATE TEMP TABLE t (x)"}, False),
        ({"group_commit": False}, False),
    ],
)
def test_options(groups: Groups, options: dict[str, Any], takes_part: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    before_first_call(monkeypatch, GroupConnection, "commit", commit := Mock())
    groups.connect(**options)
    authors.create(name="a")
    assert commit.called == takes_part


def test_an_invalid_option(groups: Groups) -> None:
    with pytest.raises(ImproperlyConfigured, match=r"'group_commit'] is 'no'. Use True or False"):
        groups.connect(group_commit="no")
