"""The loop of litefs_worker, and its handling of interrupted tasks. Importing this module needs django-tasks-db."""

from __future__ import annotations

import logging
import random
import time
from itertools import pairwise
from typing import Any

from django.db import OperationalError, close_old_connections, router
from django_tasks_db.compat import task_finished
from django_tasks_db.models import DBTaskResult
from django_tasks_db.utils import exclusive_transaction, is_locked_database_exception

from litefs_django.db.backends.sqlite3.error_handling import UnconfirmedRead
from litefs_django.worker_crashes import MAX_CRASHES, TaskInterrupted, WorkerCrashed, report_interruption, running_task

logger = logging.getLogger("litefs_django.tasks")
worker_logger = logging.getLogger("django_tasks_db")

_MAX_ID_LENGTH = 64  # of a worker, in django-tasks-db


def settle_interrupted(backend: str, queues: list[str], excluded: list[str], run_id: str, *, repeats: bool) -> None:
    """Mark the tasks that an earlier worker has left running as failed. With `repeats`, queue them again instead.

    A task that has killed its worker MAX_CRASHES times always fails.
    """
    for result in list(_in_queues(DBTaskResult.objects.running(), backend, queues, excluded)):
        task = f"{result.task_path} ({result.id})"
        if not repeats:
            _fail(result, TaskInterrupted(task))
        elif _has_crashed_too_often(result.worker_ids, run_id):
            _fail(result, WorkerCrashed(task))
        else:
            result.status = "READY"
            result.save(update_fields=["status"])


def with_run_id(worker_id: str, run_id: str) -> str:
    """Return the id that a worker stores in its tasks. Two consecutive ids with the same run id mean a crash."""
    return f"{worker_id[: _MAX_ID_LENGTH - len(run_id) - 1]}@{run_id}"


def run(worker: Any) -> None:
    """Run a Worker of django-tasks-db as its method `run` does, but abandon no task in a planned stop.

    That method exits on a signal between the claim and the start of a task, which would then count as interrupted.
    """
    worker_logger.info("Starting worker worker_id=%s queues=%s", worker.worker_id, ",".join(worker.queue_names))
    if worker.startup_delay and worker.interval:
        time.sleep(random.random())
    count = 0
    while worker.running and count != worker.max_tasks:
        close_old_connections()
        with running_task() as may_start:
            has_run = may_start and _run_next(worker)
        close_old_connections()
        if has_run:
            count += 1
        elif worker.batch and not _ready(worker).exists():
            worker_logger.info("No more tasks to run for worker_id=%s - exiting gracefully.", worker.worker_id)
            return
        elif worker.running:
            time.sleep(worker.interval)


def _has_crashed_too_often(worker_ids: list[str], run_id: str) -> bool:
    """Return True if an interrupted task has just killed its worker, and has reached the limit with that."""
    run_ids = [worker_id.rpartition("@")[2] for worker_id in worker_ids if "@" in worker_id]
    crashes = [earlier == later for earlier, later in pairwise([*run_ids, run_id])]
    return sum(crashes) >= MAX_CRASHES and crashes[-1]


def _fail(result: Any, error: Exception) -> None:
    # A replica fails before the report. A worker that dies after it leaves the task to the next one.
    with exclusive_transaction(router.db_for_write(type(result), instance=result)):
        result.set_failed(error)
        report_interruption(str(result.id), result.task_path)
    logger.error("%s", error)
    try:
        task_finished.send(sender=type(result.task.get_backend()), task_result=result.task_result)
    except Exception:
        logger.exception("Cannot send task_finished for the task %s", result.id)


def _in_queues(results: Any, backend: str, queues: list[str], excluded: list[str]) -> Any:
    """Return those of the results that belong to this backend and these queues."""
    results = results.filter(backend_name=backend)
    if "*" not in queues:
        results = results.filter(queue_name__in=queues)
    return results.exclude(queue_name__in=excluded)


def _ready(worker: Any) -> Any:
    return _in_queues(
        DBTaskResult.objects.ready(), worker.backend_name, worker.queue_names, worker.excluded_queue_names
    )


def _run_next(worker: Any) -> bool:
    """Return True if a task has run."""
    worker.running_task = True  # a signal now only ends the loop
    try:
        result = _claim(worker)
        if result is not None:
            worker.run_task(result)
    finally:
        worker.running_task = False
    return result is not None


def _claim(worker: Any) -> Any:
    """Return the next task once it is saved as running, or None."""
    ready = _ready(worker)
    try:
        with exclusive_transaction(ready.db):
            result = ready.get_locked() if worker.running else None
            if result is not None:
                result.claim(worker.worker_id)
    except OperationalError as error:
        # Both end by themselves: another writer's transaction, and its wait for the standby.
        if is_locked_database_exception(error) or isinstance(error.__cause__, UnconfirmedRead):
            return None
        raise
    return result
