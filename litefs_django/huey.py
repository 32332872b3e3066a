"""Huey's queue in the site's database: `HUEY = {"huey_class": "litefs_django.huey.DatabaseHuey"}`.

A worker moves its task from Huey's queue into the schedule, in one transaction, and deletes it there when it ends. The
id of that row is the task's *receipt*, and its timestamp is _RUNNING. So the next consumer finds each task that a crash
or a failover has interrupted. It sets the timestamp to _DUE, and Huey's scheduler puts the task back into the queue.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple, NoReturn

import huey
from django.core.exceptions import ImproperlyConfigured
from django.db import IntegrityError, OperationalError, connection, transaction
from huey.api import Task
from huey.consumer import Consumer
from huey.storage import SqliteStorage

from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.worker_crashes import MAX_CRASHES, WorkerCrashed, current_run_id

logger = logging.getLogger("litefs_django.tasks")

if not hasattr(SqliteStorage, "reserve"):
    raise ImproperlyConfigured(f"litefs_django.huey needs Huey 3.5.5 or later, not {huey.__version__}: upgrade huey.")

# The timestamp of running tasks in the schedule: in the year 9999.
_RUNNING = 253_370_764_800
# The timestamp of tasks that wait to be repeated.
_DUE = 0
# The key of the last consumer's current_run_id() in the stored crashes. All other keys are task ids.
_RUN_ID = ""


class _Cursor:
    """Django's cursor for the SQL of Huey, which marks parameters with "?"."""

    def __init__(self, cursor: Any, create_tables: Callable[[], None]) -> None:
        self._cursor = cursor
        self._create_tables = create_tables

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> None:
        sql = sql.replace("?", "%s")
        try:
            self._cursor.execute(sql, parameters)
        except OperationalError as error:
            if "no such table" not in str(error):
                raise
            # The tables are missing before the first task, and after an import has replaced the database.
            self._create_tables()
            self._cursor.execute(sql, parameters)


class _Interrupted(NamedTuple):
    """A task that waits to be repeated."""

    receipt: int
    data: bytes
    was_running: bool  # False if it was already waiting when the last consumer ended


class _Postponed(threading.local):
    """Statements that a worker could not run, with their parameters. It runs them before its next task."""

    def __init__(self) -> None:
        self.statements: list[tuple[str, Sequence[Any]]] = []


class DatabaseStorage(SqliteStorage):
    """Stores tasks through Django's connection, and so in the same transaction as the site's data.

    While a task runs, it is in the schedule, for a date that is never reached.
    """

    integrity_error = IntegrityError

    def __init__(self, name: str, **options: Any) -> None:
        super().__init__(name, create_tables=False, **options)
        self._postponed = _Postponed()

    @contextmanager
    def db(self, commit: bool = False, close: bool = False) -> Iterator[Any]:
        """Yield a cursor, in a transaction if `commit` is true."""
        with transaction.atomic() if commit else nullcontext(), connection.cursor() as cursor:
            yield _Cursor(cursor, self.initialize_schema)

    def close(self) -> None:
        """Close the connection. Huey calls this before it forks, because processes must not share one."""
        connection.close()

    def reserve(self) -> tuple[bytes | None, int | None]:
        """Return the next task and its id in the schedule."""
        self.write_postponed()
        if not self.enqueued_items(limit=1):
            return None, None
        with self.db(commit=True) as cursor:
            data = self.dequeue()
            if data is None:
                return None, None
            values = self.name, data, _RUNNING
            cursor.execute("INSERT INTO schedule (queue, data, timestamp) VALUES (?, ?, ?)", values)
            return data, cursor.lastrowid

    def ack(self, receipt: int) -> None:
        """Delete a task that has ended. After an import, a task that still waits can have its id."""
        self._write_or_postpone("DELETE FROM schedule WHERE id = ? AND timestamp = ?", [receipt, _RUNNING])

    def delete_data(self, key: str) -> bool:
        """Delete a value, for example a lock. A lock that remained would stop its task from running again."""
        return self._write_or_postpone("DELETE FROM kv WHERE queue = ? AND key = ?", [self.name, key])

    def repeat_later(self, receipt: int) -> None:
        """Schedule a running task again, as soon as this worker can write."""
        sql = "UPDATE schedule SET timestamp = ? WHERE id = ? AND timestamp = ?"
        self._postponed.statements.append((sql, [_DUE, receipt, _RUNNING]))

    def write_postponed(self) -> None:
        """Run the statements that this worker could not run. Raise OperationalError if it still cannot."""
        while self._postponed.statements:
            self._write_or_postpone(*self._postponed.statements.pop(0))

    def _write_or_postpone(self, sql: str, parameters: Sequence[Any]) -> bool:
        """Return True if a row has changed. Raise OperationalError, also if the statement is postponed."""
        try:
            with self.db(commit=True) as cursor:
                cursor.execute(sql, parameters)
                return bool(cursor.rowcount)
        except CommitOutcomeUnknown:
            raise  # if it has succeeded, another task may get the same id or lock
        except OperationalError:
            self._postponed.statements.insert(0, (sql, parameters))
            raise

    def repeat_interrupted(self) -> list[_Interrupted]:
        """Schedule and return the tasks that an earlier consumer has not finished, and release their locks."""
        locks = f"{self.name}.lock."
        sql = "DELETE FROM kv WHERE queue = ? AND substr(key, 1, ?) = ?"
        self.sql(sql, [self.name, len(locks), locks], commit=True)

        sql = "SELECT id, data, timestamp FROM schedule WHERE queue = ? AND timestamp IN (?, ?) ORDER BY id"
        rows = self.sql(sql, [self.name, _DUE, _RUNNING], results=True)

        sql = "UPDATE schedule SET timestamp = ? WHERE queue = ? AND timestamp = ?"
        self.sql(sql, [_DUE, self.name, _RUNNING], commit=True)
        return [_Interrupted(receipt, data, was_running=timestamp == _RUNNING) for receipt, data, timestamp in rows]

    def mark_running(self, receipt: int) -> None:
        self.sql("UPDATE schedule SET timestamp = ? WHERE id = ?", [_RUNNING, receipt], commit=True)


class _Consumer(Consumer):
    """Runs the `suspects` one by one before its workers start, so that a further crash has only one possible cause."""

    suspects: Sequence[Task] = ()

    def start(self) -> None:
        if self.suspects:
            worker = self._create_worker()
            worker.initialize()
            for task in self.suspects:
                try:
                    self.huey.run_suspect(task)
                except Exception:
                    logger.exception("Unhandled error during execution of task %s.", task.id)
            worker.shutdown()
        super().start()

    def check_worker_health(self) -> bool:
        """Restart after a worker process was killed: only a new consumer can release the locks of its task."""
        if self._signum is None and any(getattr(process, "exitcode", None) for _, process in self.worker_threads):
            logger.warning("A worker has died. The consumer restarts when the other tasks have ended.")
            os.kill(os.getpid(), signal.SIGHUP)
            return False
        return bool(super().check_worker_health())


def _without_exit(execute: Callable[[], Any]) -> Any:
    """Let a task fail that calls sys.exit(). Huey would end the worker, and leave the task running."""
    try:
        return execute()
    except SystemExit as error:
        raise RuntimeError(f"The task has called sys.exit({error.code!r}).") from error


class DatabaseHuey(huey.Huey):
    """A Huey whose tasks survive a change of primary. Run a single consumer, with `--on-primary`."""

    storage_class = DatabaseStorage

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # By the id of a task, how often a worker has died while it ran. `_stored_crashes` is for the next consumer.
        self._crashes: dict[str, int] = {}
        self._stored_crashes = DatabaseStorage(f"{self.name}:crashes")

    def create_consumer(self, **options: Any) -> Consumer:
        consumer = _Consumer(self, **options)
        if not self.immediate:  # otherwise, the consumer explains that it cannot run
            with transaction.atomic():
                interrupted = self._repeat_interrupted()
            # A crash counts for each task that was running. So a task's last chance is a run without any other.
            consumer.suspects = [task for task in interrupted if self._crashes.get(task.id, 0) >= MAX_CRASHES - 1]
            self.on_shutdown(__name__)(self.storage.write_postponed)  # --max-tasks replaces workers
        return consumer

    def _repeat_interrupted(self) -> list[Task]:
        """Schedule the interrupted tasks, and return them. Count a crash for each if the last consumer has died."""
        stored = self._stored_crashes.result_items()
        run_id = current_run_id().encode()
        # The run id changes if litefs_run has stopped the last consumer, or LiteFS has restarted.
        has_crashed = stored.pop(_RUN_ID, None) == run_id
        self._stored_crashes.put_data(_RUN_ID, run_id)
        self._crashes = {task_id: int(count) for task_id, count in stored.items()}
        tasks = []
        for receipt, data, was_running in self.storage.repeat_interrupted():
            try:
                task = self.deserialize_task(data)
            except Exception:  # for example, the function no longer exists; Huey's scheduler reports that
                continue
            task.receipt = receipt
            tasks.append(task)
            if has_crashed and was_running:
                self._crashes[task.id] = self._crashes.get(task.id, 0) + 1
                self._stored_crashes.put_data(task.id, b"%d" % self._crashes[task.id])
        return tasks

    def run_suspect(self, task: Task) -> None:
        """Run an interrupted task. After MAX_CRASHES, let it fail like any other task instead, without retries."""

        def fail() -> NoReturn:
            raise WorkerCrashed(f"{task.name} ({task.id})")

        if self._crashes[task.id] >= MAX_CRASHES:
            task.execute = fail
            task.retries = 0
        self.storage.mark_running(task.receipt)
        self.execute(task)
        self.ack(task)

    def ack(self, task: Task) -> None:
        super().ack(task)
        if task.receipt is not None and self._crashes.pop(task.id, 0):
            self._stored_crashes.delete_data(task.id)

    def execute(self, task: Task, timestamp: datetime | None = None) -> Any:
        if not self.immediate:
            task.execute = partial(_without_exit, task.execute)
        try:
            return super().execute(task, timestamp)
        except OperationalError:
            # Huey handles errors of the task itself. This one is from its own queries, such as "database is locked".
            if not self.immediate:
                self.storage.repeat_later(task.receipt)
            raise

    def read_schedule(self, timestamp: datetime | None = None) -> list[Task]:
        """Move due tasks into the queue, all in one transaction. So the consumer gets none to move."""
        with transaction.atomic():
            for task in super().read_schedule(timestamp):
                self.enqueue(task)
        return []
