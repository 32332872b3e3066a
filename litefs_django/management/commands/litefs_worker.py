from __future__ import annotations

import logging
from importlib import import_module
from itertools import pairwise
from typing import Any

from django.apps import apps
from django.core.management.base import BaseCommand, CommandError, CommandParser

from litefs_django.worker_crashes import MAX_CRASHES, WorkerCrashed, current_term

logger = logging.getLogger("litefs_django.tasks")

_MAX_ID_LENGTH = 64  # of a worker, in django-tasks-db

# Without the app, the command explains what is missing.
DatabaseWorker: Any = BaseCommand
if apps.is_installed("django_tasks_db"):
    DatabaseWorker = import_module("django_tasks_db.management.commands.db_worker").Command


class Command(DatabaseWorker):
    """A task lists the ids of the workers that have begun it. Each ends with its term, so they count crashes."""

    help = (
        "Runs db_worker of django-tasks-db. Repeats interrupted tasks first, and marks those as failed that have "
        f"killed their worker {MAX_CRASHES} times. Start one for each queue, with litefs_run --on-primary."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        super().add_arguments(parser)
        # With DEBUG, the reloader's second process would keep running if litefs_run is killed.
        parser.set_defaults(reload=False)

    def handle(self, **options: Any) -> None:
        if DatabaseWorker is BaseCommand:
            raise CommandError('INSTALLED_APPS lacks "django_tasks_db". Install django-tasks-db, and add it there.')
        self.configure_logging(options["verbosity"])
        term = current_term()
        for result in _running_tasks(options["backend_name"], options["queue_name"], options["exclude_queues"]):
            terms = [worker_id.rpartition("@")[2] for worker_id in result.worker_ids if "@" in worker_id]
            if terms[-1:] == [term] and sum(one == other for one, other in pairwise([*terms, term])) >= MAX_CRASHES:
                _fail(result)
            else:
                result.status = "READY"
                result.save(update_fields=["status"])
        options["worker_id"] = f"{options['worker_id'][: _MAX_ID_LENGTH - len(term) - 1]}@{term}"
        super().handle(**options)


def _running_tasks(backend: str, queues: str, excluded: str) -> list[Any]:
    """Return those that a worker with these options has begun."""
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
