"""Huey's queue in the site's database. tests/benchmarks/queues.py tries it on a cluster."""

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
from django.db import OperationalError, connection, transaction
from huey import MemoryHuey, crontab
from huey.consumer import Consumer, WorkerRecycle
from huey.exceptions import ConfigurationError, TaskException, TaskLockedException

from litefs_django import huey as module
from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.huey import DatabaseHuey, _Consumer
from litefs_django.ipc import unfinished_requests
from litefs_django.ipc.unfinished_requests import Kind
from litefs_django.ipc.unfinished_tasks import Drain, counted_as
from tests.unit.database import django_db_setup

__all__ = ["django_db_setup"]

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def huey() -> Iterator[DatabaseHuey]:
    huey = DatabaseHuey("tests")
    huey.create_consumer()
    yield huey
    huey.storage.flush_all()
    huey._periodic.flush_all()


@pytest.fixture(autouse=True)
def reported(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names of the tasks that the status would report."""
    names: list[str] = []
    monkeypatch.setattr(module, "report_interruption", lambda task_id, name: names.append(name))
    return names


def run_next(huey: DatabaseHuey) -> object:
    task = huey.dequeue()
    result = huey.execute(task)
    huey.ack(task)
    return result


def test_a_task_is_saved_with_the_data_of_its_transaction(huey: DatabaseHuey) -> None:
    double = huey.task()(lambda number: 2 * number)
    with transaction.atomic():
        double(1)
        transaction.set_rollback(True)
    with transaction.atomic():
        double(2)
    assert huey.pending_count() == 1
    assert run_next(huey) == 4
    assert huey.dequeue() is None


@pytest.mark.parametrize("is_interrupted", [False, True])
@pytest.mark.parametrize("is_saved", [False, True])
def test_a_task_is_taken_once_after_an_unknown_outcome(
    huey: DatabaseHuey, monkeypatch: pytest.MonkeyPatch, is_saved: bool, is_interrupted: bool
) -> None:
    @contextmanager
    def atomic() -> Iterator[None]:
        is_outermost = not connection.in_atomic_block
        with transaction.atomic():
            yield
            if is_outermost:
                transaction.set_rollback(not is_saved)
        if is_outermost:
            raise CommitOutcomeUnknown("No standby.")

    huey.task()(lambda: None)()
    if is_interrupted:
        huey.dequeue()
        huey.create_consumer()
    with monkeypatch.context() as patch:
        patch.setattr(module, "transaction", Mock(atomic=atomic))
        with pytest.raises(CommitOutcomeUnknown):
            huey.dequeue()
    other_worker = DatabaseHuey("tests")
    other_worker._registry = huey._registry
    taken = [other_worker.dequeue(), huey.dequeue()]
    huey.read_schedule()
    taken.append(huey.dequeue())
    assert [getattr(task, "has_begun", False) for task in taken if task] == [is_interrupted]


def test_a_task_that_ends_after_an_import_leaves_the_one_that_has_its_id(huey: DatabaseHuey) -> None:
    name = huey.task()(lambda name: name)
    name("running")
    running = huey.dequeue()
    assert running is not None
    huey.storage.flush_schedule()
    huey.add_schedule(name.s("imported", delay=3600))
    huey.storage.sql("UPDATE schedule SET id = ?", [running.receipt], commit=True)
    huey.storage.give_back(running.receipt, has_begun=False)
    huey.storage.write_postponed()
    huey.ack(running)
    huey.read_schedule()
    assert [task.args for task in huey.scheduled()] == [("imported",)]


@pytest.mark.parametrize("options", [{}, {"expires": -1}])
def test_the_next_consumer_fails_interrupted_tasks(
    huey: DatabaseHuey, reported: list[str], options: dict[str, int]
) -> None:
    calls = Mock(return_value=None)
    result = huey.task(name="charge", **options)(lambda: calls())()
    assert huey.dequeue() is not None
    assert huey.lock_task("report").acquire()
    assert huey.dequeue() is None
    huey.create_consumer()
    assert not huey.is_locked("report")
    run_next(huey)
    with pytest.raises(TaskException, match="TaskInterrupted"):
        result()
    assert (calls.call_count, reported) == (0, ["charge"])
    assert (huey.dequeue(), huey.scheduled_count()) == (None, 0)


@pytest.mark.parametrize("delay", [0, 1e-6])
def test_an_interruption_uses_one_of_the_retries(huey: DatabaseHuey, reported: list[str], delay: float) -> None:
    huey.task(name="report", retries=1, retry_delay=delay)(lambda: 5)()
    for expected in ([], ["report"]):
        huey.read_schedule()
        assert huey.dequeue() is not None
        huey.create_consumer()
        run_next(huey)
        assert reported == expected
    assert (huey.pending_count(), huey.scheduled_count()) == (0, 0)


@pytest.mark.parametrize("is_scheduled", [False, True])
def test_a_later_task_survives_its_way_into_the_schedule(huey: DatabaseHuey, is_scheduled: bool) -> None:
    huey.task()(lambda: 5).schedule(delay=3600)
    task = huey.dequeue()
    if is_scheduled:
        huey.execute(task)
    huey.create_consumer()
    if not is_scheduled:
        run_next(huey)
    assert (huey.dequeue(), huey.scheduled_count()) == (None, 1)


def test_a_planned_stop_waits_for_a_task_and_starts_no_other(
    huey: DatabaseHuey, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unfinished_requests.create_file(tmp_path)
    monkeypatch.setattr(module, "running_task", partial(counted_as, Kind.TASK, tmp_path))
    seen = []

    def look(seconds: float = 0) -> None:
        with closing(Drain(tmp_path)) as drain:
            seen.append(drain.has_tasks())

    ((worker, _),) = huey.create_consumer().worker_threads
    worker.stop_flag = Mock(wait=look)
    huey.task()(look)()
    with closing(Drain(tmp_path)):
        worker.loop()
    assert huey.pending_count() == 1
    worker.loop()
    worker.loop()
    assert seen == [False, True, False]


@pytest.mark.parametrize(
    ("checks", "expected"),
    [
        (["04:00:01", "04:00:30", "04:01:30"], {"daily": 1, "minutely": 2}),  # a restart
        (["03:59:50", "04:02:10"], {"daily": 1, "minutely": 2}),  # a failover
        (["04:00:01", "03:59:59", "04:00:59"], {"daily": 1, "minutely": 1}),  # the next node's clock is behind
        (["04:01:00"], {"daily": 0, "minutely": 1}),  # the first start
        (["01:00:00", "04:30:00"], {"daily": 0, "minutely": 2}),  # a restore
        (["23:00:00", "04:00:00"], {"daily": 1, "minutely": 2}),  # a wrong clock
    ],
)
def test_periodic_tasks_are_enqueued_once(
    huey: DatabaseHuey, monkeypatch: pytest.MonkeyPatch, checks: list[str], expected: dict[str, int]
) -> None:
    huey.periodic_task(crontab(minute="0", hour="4"), name="daily")(print)
    huey.periodic_task(crontab(), name="minutely")(print)
    for check in checks:
        now = datetime.fromisoformat(f"2030-01-01 {check}").replace(tzinfo=UTC)
        monkeypatch.setattr(module, "time", Mock(time=now.timestamp))
        huey.create_consumer()._create_scheduler().enqueue_periodic_tasks(None)
    names = [task.name for task in huey.pending()]
    assert {name: names.count(name) for name in expected} == expected


def set_read_only(is_read_only: bool) -> None:
    with connection.cursor() as cursor:
        cursor.execute(f"PRAGMA query_only = {is_read_only}")


def test_a_task_fails_if_its_result_cannot_be_saved(huey: DatabaseHuey, reported: list[str]) -> None:
    """Its lock cannot be released either."""

    def report() -> int:
        with huey.lock_task("report"):
            set_read_only(True)
        return 5

    result = huey.task()(report)()
    for _ in range(2):
        with pytest.raises(OperationalError):
            run_next(huey)
    set_read_only(False)
    run_next(huey)
    with pytest.raises(TaskException, match="TaskInterrupted"):
        result()
    assert not huey.is_locked("report")
    assert (reported, huey.scheduled_count()) == (["report"], 0)


def test_a_task_that_could_not_begin_runs_later(huey: DatabaseHuey, monkeypatch: pytest.MonkeyPatch) -> None:
    huey.task()(lambda: 5)()
    with monkeypatch.context() as patched:
        patched.setattr(huey, "is_revoked", Mock(side_effect=OperationalError("database is locked")))
        with pytest.raises(OperationalError):
            run_next(huey)
    assert huey.dequeue() is None
    huey.read_schedule()
    assert run_next(huey) == 5


def test_an_ended_task_is_deleted_later_after_an_error(huey: DatabaseHuey) -> None:
    huey.task()(lambda: 5)()
    task = huey.dequeue()
    set_read_only(True)
    with pytest.raises(OperationalError):
        huey.ack(task)
    set_read_only(False)
    assert huey.dequeue() is None
    assert huey.scheduled_count() == 0


def test_a_task_is_not_forgotten_if_its_worker_is_replaced(huey: DatabaseHuey, reported: list[str]) -> None:
    ((worker, _),) = huey.create_consumer(max_tasks=1).worker_threads
    huey.task()(set_read_only)(True)
    with pytest.raises(WorkerRecycle):
        worker.loop()
    set_read_only(False)
    worker.shutdown()
    run_next(huey)
    assert reported == ["set_read_only"]


def test_due_tasks_are_not_lost_if_one_cannot_be_queued(huey: DatabaseHuey, monkeypatch: pytest.MonkeyPatch) -> None:
    later = huey.task()(lambda number: number)
    for number in range(3):
        huey.add_schedule(later.s(number))
    enqueue = huey.enqueue
    monkeypatch.setattr(huey, "enqueue", lambda task: 1 / 0 if task.args == (1,) else enqueue(task))
    with pytest.raises(ZeroDivisionError):
        huey.read_schedule()
    assert (huey.pending_count(), huey.scheduled_count()) == (0, 3)
    monkeypatch.undo()
    assert huey.read_schedule() == []
    assert (huey.pending_count(), huey.scheduled_count()) == (3, 0)


def test_tables_are_created_when_they_are_needed(huey: DatabaseHuey) -> None:
    """The first task can start before the worker, and an import replaces the database."""
    with connection.cursor() as cursor:
        cursor.execute("DROP TABLE task")
    with transaction.atomic():
        huey.task()(lambda: 5)()
    assert run_next(huey) == 5
    with connection.cursor() as cursor:
        cursor.execute("DROP TABLE kv")
    assert huey.lock_task("report").acquire()


def test_consumer_in_immediate_mode() -> None:
    """Huey's default with DEBUG."""
    with pytest.raises(ConfigurationError):
        DatabaseHuey("tests", immediate=True).create_consumer().start()


def test_locks(huey: DatabaseHuey) -> None:
    with huey.lock_task("report"), pytest.raises(TaskLockedException), huey.lock_task("report"):
        pass
    with huey.lock_task("report"):
        pass


def test_queries_are_logged(huey: DatabaseHuey) -> None:
    """Django's debug cursor inserts the parameters into the SQL."""
    connection.force_debug_cursor = True
    try:
        huey.task()(print)("text")
    finally:
        connection.force_debug_cursor = False
    assert huey.pending_count() == 1


def test_a_task_that_exits_fails(huey: DatabaseHuey) -> None:
    result = huey.task()(lambda: sys.exit(1))()
    run_next(huey)
    with pytest.raises(TaskException, match=r"sys.exit\(1\)"):
        result()
    assert huey.scheduled_count() == 0


def test_a_worker_that_dies_during_the_health_check_restarts_the_consumer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Huey's own check would only replace the worker, and its task would count as running for ever."""
    consumer = _Consumer(MemoryHuey(), workers=1)
    process = Mock(exitcode=None)
    consumer.worker_threads = [(Mock(), process)]

    def replace_worker(consumer: Consumer) -> bool:
        process.exitcode = -signal.SIGKILL
        consumer.worker_threads = [(Mock(), Mock(exitcode=None))]
        return False

    monkeypatch.setattr(Consumer, "check_worker_health", replace_worker)
    monkeypatch.setattr(os, "kill", kill := Mock())
    assert not consumer.check_worker_health()
    kill.assert_called_once_with(os.getpid(), signal.SIGHUP)
