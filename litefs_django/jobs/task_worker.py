"""The loop of litefs_worker. Importing this module needs django-tasks-db."""

from __future__ import annotations

import logging
import random
import time
from typing import Any

from django.db import OperationalError, close_old_connections
from django_tasks_db.models import DBTaskResult
from django_tasks_db.utils import exclusive_transaction, is_locked_database_exception

from litefs_django.worker_crashes import running_task

logger = logging.getLogger("django_tasks_db")


def in_queues(results: Any, backend: str, queues: list[str], excluded: list[str]) -> Any:
    """Return those of the results that belong to this backend and these queues."""
    results = results.filter(backend_name=backend)
    if "*" not in queues:
        results = results.filter(queue_name__in=queues)
    return results.exclude(queue_name__in=excluded)


def run(worker: Any) -> None:
    """Run a Worker of django-tasks-db as its method `run` does, but abandon no task in a planned stop.

    That method exits on a signal between the claim and the start of a task, which would then count as interrupted.
    """
    logger.info("Starting worker worker_id=%s queues=%s", worker.worker_id, ",".join(worker.queue_names))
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
            logger.info("No more tasks to run for worker_id=%s - exiting gracefully.", worker.worker_id)
            return
        elif worker.running:
            time.sleep(worker.interval)


def _ready(worker: Any) -> Any:
    return in_queues(DBTaskResult.objects.ready(), worker.backend_name, worker.queue_names, worker.excluded_queue_names)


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
        if is_locked_database_exception(error):
            return None
        raise
    return result
