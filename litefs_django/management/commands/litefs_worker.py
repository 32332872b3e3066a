"""`manage.py litefs_worker`: the worker of django-tasks-db, which also repeats the tasks that were interrupted."""

from __future__ import annotations

import logging
from importlib import import_module
from itertools import pairwise
from typing import Any

from django.apps import apps
from django.core.management.base import BaseCommand, CommandError, CommandParser

from litefs_django import conf
from litefs_django._litefs.system.node_file import name_digest
from litefs_django.management.windows import refuse_litefs_on_windows
from litefs_django.worker_crashes import MAX_CRASHES, WorkerCrashed, current_run_id

logger = logging.getLogger("litefs_django.tasks")

_MAX_ID_LENGTH = 64  # of a worker, in django-tasks-db

# Without the app, the command explains what is missing.
DatabaseWorker: Any = BaseCommand
if apps.is_installed("django_tasks_db"):
    DatabaseWorker = import_module("django_tasks_db.management.commands.db_worker").Command


class Command(DatabaseWorker):
    """Counts crashes in a task's worker_ids: two consecutive ids that end with the same run id mean a crash."""

    help = (
        "Runs db_worker of django-tasks-db. Repeats interrupted tasks first, and fails those that have "
        f"killed their worker {MAX_CRASHES} times. Start one for each queue, with litefs_run --on-primary."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        super().add_arguments(parser)
        # With DEBUG, the reloader's second process would keep running if litefs_run is killed.
        parser.set_defaults(reload=False)

    def handle(self, **options: Any) -> None:
        refuse_litefs_on_windows()
        if DatabaseWorker is BaseCommand:
            raise CommandError('INSTALLED_APPS lacks "django_tasks_db". Install django-tasks-db, and add it there.')
        if not options["reload"]:  # the reloader runs this method in two processes
            self._lock = _lock_queues(options["backend_name"], options["queue_name"], options["exclude_queues"])
        self.configure_logging(options["verbosity"])
        run_id = current_run_id()
        for result in _running_tasks(options["backend_name"], options["queue_name"], options["exclude_queues"]):
            if _has_crashed_too_often(result.worker_ids, run_id):
                _fail(result)
            else:
                result.status = "READY"
                result.save(update_fields=["status"])
        options["worker_id"] = f"{options['worker_id'][: _MAX_ID_LENGTH - len(run_id) - 1]}@{run_id}"
        super().handle(**options)


def _has_crashed_too_often(worker_ids: list[str], run_id: str) -> bool:
    """Return True if an interrupted task has just killed its worker, and has reached the limit with that."""
    run_ids = [worker_id.rpartition("@")[2] for worker_id in worker_ids if "@" in worker_id]
    crashes = [earlier == later for earlier, later in pairwise([*run_ids, run_id])]
    return sum(crashes) >= MAX_CRASHES and crashes[-1]


def _lock_queues(backend: str, queues: str, excluded: str) -> object:
    """Return a lock that is held until it is deleted. Raise CommandError if another worker has it."""
    if not conf.is_enabled():
        return None
    from litefs_django._litefs.system.file_lock import FileLock  # needs Linux

    lock = FileLock(conf.get_settings().run_path / f"worker-{name_digest(f'{backend} {queues} {excluded}'):x}")
    if not lock.acquire(0):
        raise CommandError(
            f"Another litefs_worker runs for --queue-name {queues}. A second one would repeat its running task. Stop "
            "that worker first, or choose another queue."
        )
    return lock


def _running_tasks(backend: str, queues: str, excluded: str) -> list[Any]:
    """Return the running tasks of this backend and these queues."""
    from django_tasks_db.models import DBTaskResult

    results = DBTaskResult.objects.running().filter(backend_name=backend)
    if "*" not in queues.split(","):
        results = results.filter(queue_name__in=queues.split(","))
    return list(results.exclude(queue_name__in=excluded.split(",")))


def _fail(result: Any) -> None:
    from django_tasks_db.compat import task_finished

    error = WorkerCrashed(f"{result.task_path} ({result.id})")
    result.set_failed(error)
    logger.error("%s", error)
    try:
        task_finished.send(sender=type(result.task.get_backend()), task_result=result.task_result)
    except Exception:
        logger.exception("Cannot send task_finished for the task %s", result.id)
