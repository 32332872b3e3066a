"""Huey's queue in the site's database: `HUEY = {"huey_class": "litefs_django.huey.DatabaseHuey"}`.

A worker moves its task from Huey's queue into the schedule, in one transaction, and deletes it there when it ends. The
id of that row is the task's *receipt*, and its timestamp is _RUNNING. So the next consumer finds each task that a crash
or a failover has interrupted. It sets the timestamp to _INTERRUPTED, and a worker lets the task fail. Huey then repeats
only a task that has `retries`.
"""

import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import UTC, datetime
from functools import partial
from typing import Any, NoReturn

import huey
from django.core.exceptions import ImproperlyConfigured
from django.db import IntegrityError, OperationalError, connection, transaction
from huey.api import Task
from huey.constants import EmptyData
from huey.consumer import Consumer, Scheduler, Worker
from huey.storage import SqliteStorage

from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.worker_crashes import TaskInterrupted, report_interruption, running_task

logger = logging.getLogger("litefs_django.tasks")

if not hasattr(SqliteStorage, "reserve"):
    raise ImproperlyConfigured(
        f"DatabaseHuey needs Huey 3.5.5 or later, not {huey.__version__}. Upgrade huey, also in your requirements or "
        "lock file."
    )

# The timestamp of running tasks in the schedule: in the year 9999.
_RUNNING = 253_370_764_800
# The timestamp of tasks that have begun, and wait for a worker that lets them fail.
_INTERRUPTED = _RUNNING + 1
# The timestamp of tasks that could not begin, and wait for the scheduler.
_DUE = 0
# The key of the last minute whose periodic tasks were enqueued, counted from 1970.
_LAST_MINUTE = "minute"
_MAX_MISSED_MINUTES = 60

_SET_TIMESTAMP = "UPDATE schedule SET timestamp = ? WHERE id = ? AND timestamp = ?"
_DELETE = "DELETE FROM schedule WHERE id = ? AND timestamp = ?"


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

    def reserve_next(self) -> tuple[bytes | None, int | None]:
        """Return the next task and its id in the schedule."""
        if not self.enqueued_items(limit=1):
            return None, None
        with self._reserving(has_begun=False) as (cursor, receipt):
            data = self.dequeue()
            if data is None:
                return None, None
            values = receipt, self.name, data, _RUNNING
            cursor.execute("INSERT INTO schedule (id, queue, data, timestamp) VALUES (?, ?, ?, ?)", values)
            return data, receipt

    def reserve_interrupted(self) -> tuple[bytes | None, int | None]:
        """Return a task that was interrupted, and its id in the schedule."""
        self.write_postponed()
        sql = "SELECT data, id FROM schedule WHERE queue = ? AND timestamp = ? ORDER BY id LIMIT 1"
        for data, old_receipt in self.sql(sql, [self.name, _INTERRUPTED], results=True):
            with self._reserving(has_begun=True) as (cursor, receipt):
                take = "UPDATE schedule SET id = ?, timestamp = ? WHERE id = ? AND timestamp = ?"
                cursor.execute(take, [receipt, _RUNNING, old_receipt, _INTERRUPTED])
                if cursor.rowcount:  # otherwise, another worker has it
                    return data, receipt
        return None, None

    @contextmanager
    def _reserving(self, *, has_begun: bool) -> Iterator[tuple[Any, int]]:
        """Yield a cursor in a transaction, and a new receipt. Give the task back if the commit's outcome is unknown.

        SQLite would choose the same id again after a lost commit, and another worker's task would be given back.
        """
        receipt = 0
        try:
            with self.db(commit=True) as cursor:
                receipt = time.time_ns()
                yield cursor, receipt
        except CommitOutcomeUnknown:
            self.give_back(receipt, has_begun=has_begun)
            raise

    def ack(self, receipt: int) -> None:
        """Delete a task that has ended. After an import, a task that still waits can have its id."""
        self._write_or_postpone(_DELETE, [receipt, _RUNNING])

    def ack_now(self, receipt: int) -> None:
        """Delete a task in the caller's transaction. Unlike `ack`, this has no effect if that fails."""
        self.sql(_DELETE, [receipt, _RUNNING], commit=True)

    def delete_data(self, key: str) -> bool:
        """Delete a value, for example a lock. A lock that remained would stop its task from running again."""
        return self._write_or_postpone("DELETE FROM kv WHERE queue = ? AND key = ?", [self.name, key])

    def give_back(self, receipt: int, *, has_begun: bool) -> None:
        """Leave a running task to another worker, as soon as this one can write."""
        timestamp = _INTERRUPTED if has_begun else _DUE
        self._postponed.statements.append((_SET_TIMESTAMP, [timestamp, receipt, _RUNNING]))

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

    def mark_interrupted(self) -> None:
        """Mark the tasks that an earlier consumer has not finished, and release their locks."""
        locks = f"{self.name}.lock."
        sql = "DELETE FROM kv WHERE queue = ? AND substr(key, 1, ?) = ?"
        self.sql(sql, [self.name, len(locks), locks], commit=True)
        sql = "UPDATE schedule SET timestamp = ? WHERE queue = ? AND timestamp = ?"
        self.sql(sql, [_INTERRUPTED, self.name, _RUNNING], commit=True)


class _Worker(Worker):
    """A worker for whose task a planned change of the primary waits."""

    def loop(self, now: datetime | None = None) -> None:
        with ExitStack() as self._running:
            if self._running.enter_context(running_task()):
                super().loop(now)
            else:
                self.sleep()

    def sleep(self) -> None:
        self._running.close()
        super().sleep()


class _Scheduler(Scheduler):
    def enqueue_periodic_tasks(self, now: datetime | None) -> None:
        try:
            self.huey.enqueue_periodic()
        except Exception:
            logger.exception("Cannot enqueue the periodic tasks. The next attempt is in a minute.")


class _Consumer(Consumer):
    worker_class = _Worker
    scheduler_class = _Scheduler

    def check_worker_health(self) -> bool:
        """Restart after a worker process was killed: only a new consumer can release the locks of its task."""
        workers = [process for _, process in self.worker_threads]
        if self._restart_if_killed(workers):
            return False
        is_healthy = bool(super().check_worker_health())
        # Huey silently replaces a worker that has died since the first look.
        return not self._restart_if_killed(workers) and is_healthy

    def _restart_if_killed(self, workers: Sequence[Any]) -> bool:
        if self._signum is not None or not any(getattr(process, "exitcode", None) for process in workers):
            return False
        logger.warning("A worker has died. The consumer restarts when the other tasks have ended.")
        os.kill(os.getpid(), signal.SIGHUP)
        return True


def _run(task: Task, execute: Callable[[], Any]) -> Any:
    """Let a task fail that calls sys.exit(). Huey would end the worker, and leave the task running."""
    task.has_begun = True
    try:
        return execute()
    except SystemExit as error:
        raise RuntimeError(f"The task has called sys.exit({error.code!r}).") from error


def _fail(task: Task) -> NoReturn:
    if not task.retries:
        report_interruption(task.id, task.name)
    raise TaskInterrupted(f"{task.name} ({task.id})")


class DatabaseHuey(huey.Huey):
    """A Huey whose tasks survive a change of primary. Run a single consumer, with `--on-primary`."""

    storage_class = DatabaseStorage

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # With the queue's own name, the value would be among the results.
        self._periodic = DatabaseStorage(f"{self.name}:periodic")

    def create_consumer(self, **options: Any) -> Consumer:
        consumer = _Consumer(self, **options)
        if not self.immediate:  # otherwise, the consumer explains that it cannot run
            with transaction.atomic():
                self.storage.mark_interrupted()
            self.on_shutdown(__name__)(self.storage.write_postponed)  # --max-tasks replaces workers
        return consumer

    def dequeue(self) -> Task | None:
        """Return the next task. Interrupted ones come first, and raise TaskInterrupted in place of their function."""
        if self.immediate:
            return super().dequeue()
        # Huey's own dequeue() calls reserve(), whose result differs between its versions.
        data, receipt = self.storage.reserve_interrupted()
        was_interrupted = data is not None
        if not was_interrupted:
            data, receipt = self.storage.reserve_next()
        if data is None:
            return None
        task = self.deserialize_task(data)
        task.receipt = receipt
        # A task whose time has not come was interrupted on its way into the schedule.
        if was_interrupted and self.ready_to_run(task):
            task.has_begun = True
            task.expires_resolved = None  # Huey would drop the task without an error
            task.execute = partial(_fail, task)
        return task

    def execute(self, task: Task, timestamp: datetime | None = None) -> Any:
        if self.immediate:
            return super().execute(task, timestamp)
        task.execute = partial(_run, task, task.execute)
        try:
            return super().execute(task, timestamp)
        except OperationalError:
            # Huey handles errors of the task itself. This one is from its own queries, such as "database is locked".
            self.storage.give_back(task.receipt, has_begun=getattr(task, "has_begun", False))
            raise

    def add_schedule(self, task: Task) -> None:
        """Schedule a task. One that a worker holds stops running in the same transaction, so it never exists twice."""
        if self.immediate or task.receipt is None:
            super().add_schedule(task)
            return
        with transaction.atomic():
            super().add_schedule(task)
            self.storage.ack_now(task.receipt)
        # Another task may get this id now.
        task.receipt = None

    def enqueue_periodic(self) -> None:
        """Enqueue each periodic task that has become due since the last call, on whichever node that was.

        Huey checks only the current minute. So it skips the minutes of a failover, and repeats that of a restart.
        """
        now = int(time.time() // 60)
        if not self._registry.periodic_tasks:
            return
        minutes = self._unchecked_minutes(now)
        if not minutes:
            return
        # A task that was due several times runs once.
        tasks = {type(task): task for minute in minutes for task in self.read_periodic(self._as_datetime(minute))}
        with transaction.atomic():
            self._periodic.put_data(_LAST_MINUTE, b"%d" % now)
            for task in tasks.values():
                logging.getLogger("huey.consumer.Scheduler").info("Enqueueing periodic task %s.", task)
                self.enqueue(task)

    def _unchecked_minutes(self, now: int) -> range:
        stored = self._periodic.peek_data(_LAST_MINUTE)
        last = now - 1 if stored is EmptyData else int(stored)
        if abs(now - last) > _MAX_MISSED_MINUTES:  # after a long outage, a restore, or with a wrong clock
            logger.error("Skipping the periodic tasks that were due since %s.", self._as_datetime(last))
            last = now - 1
        return range(last + 1, now + 1)

    def _as_datetime(self, minute: int) -> datetime:
        """Return a time without a zone, as Huey uses them."""
        return datetime.fromtimestamp(60 * minute, UTC if self.utc else None).replace(tzinfo=None)

    def read_schedule(self, timestamp: datetime | None = None) -> list[Task]:
        """Move due tasks into the queue, all in one transaction. So the consumer gets none to move."""
        with transaction.atomic():
            for task in super().read_schedule(timestamp):
                self.enqueue(task)
        return []
