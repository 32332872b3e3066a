"""Huey's queue in the site's database. tests/benchmarks/queues.py tries it on a cluster."""

from __future__ import annotations

import sys
from collections.abc import Iterator

import pytest
from django.db import OperationalError, connection, transaction
from huey.consumer import WorkerRecycle
from huey.exceptions import ConfigurationError, TaskException, TaskLockedException

from litefs_django.huey import DatabaseHuey
from tests.unit.database import django_db_setup

__all__ = ["django_db_setup"]

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def huey() -> Iterator[DatabaseHuey]:
    huey = DatabaseHuey("tests")
    huey.create_consumer()
    yield huey
    huey.storage.flush_all()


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


def test_a_task_that_ends_after_an_import_leaves_the_one_that_has_its_id(huey: DatabaseHuey) -> None:
    name = huey.task()(lambda name: name)
    name("running")
    running = huey.dequeue()
    huey.storage.flush_schedule()
    huey.add_schedule(name.s("imported", delay=3600))
    huey.storage.repeat_later(running.receipt)
    huey.storage.write_postponed()
    huey.ack(running)
    huey.read_schedule()
    assert [task.args for task in huey.scheduled()] == [("imported",)]


def test_the_next_consumer_repeats_interrupted_tasks(huey: DatabaseHuey) -> None:
    name = huey.task()(lambda name: name)
    name("ended")
    name("interrupted")
    assert run_next(huey) == "ended"
    assert huey.dequeue() is not None
    assert huey.lock_task("report").acquire()
    huey.read_schedule()
    assert huey.pending_count() == 0
    huey.create_consumer()
    assert not huey.is_locked("report")
    huey.read_schedule()
    assert run_next(huey) == "interrupted"
    assert huey.scheduled_count() == 0


def set_read_only(is_read_only: bool) -> None:
    with connection.cursor() as cursor:
        cursor.execute(f"PRAGMA query_only = {is_read_only}")


def test_a_task_runs_again_if_its_result_cannot_be_saved(huey: DatabaseHuey) -> None:
    """Its lock cannot be released either."""
    outages = [True, False]

    def report() -> int:
        with huey.lock_task("report"):
            set_read_only(outages.pop(0))
        return 5

    result = huey.task()(report)()
    for _ in range(2):
        with pytest.raises(OperationalError):
            run_next(huey)
    set_read_only(False)
    assert huey.dequeue() is None
    huey.read_schedule()
    assert run_next(huey) == result() == 5
    assert huey.scheduled_count() == 0


def test_an_ended_task_is_deleted_later_after_an_error(huey: DatabaseHuey) -> None:
    huey.task()(lambda: 5)()
    task = huey.dequeue()
    set_read_only(True)
    with pytest.raises(OperationalError):
        huey.ack(task)
    set_read_only(False)
    assert huey.dequeue() is None
    assert huey.scheduled_count() == 0


def test_a_task_runs_again_if_its_worker_is_replaced(huey: DatabaseHuey) -> None:
    ((worker, _),) = huey.create_consumer(max_tasks=1).worker_threads
    huey.task()(set_read_only)(True)
    with pytest.raises(WorkerRecycle):
        worker.loop()
    set_read_only(False)
    worker.shutdown()
    huey.read_schedule()
    assert huey.pending_count() == 1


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
