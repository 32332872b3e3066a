"""`manage.py litefs_worker`: the worker of django-tasks-db, for a site whose primary can change."""

from __future__ import annotations

import logging
from importlib import import_module
from itertools import pairwise
from typing import Any

from django.apps import apps
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import router

from litefs_django.conf import site_conf
from litefs_django.management.windows import refuse_litefs_on_windows
from litefs_django.worker_crashes import (
    MAX_CRASHES,
    TaskInterrupted,
    WorkerCrashed,
    current_run_id,
    report_interruption,
)

logger = logging.getLogger("litefs_django.tasks")

_MAX_ID_LENGTH = 64  # of a worker, in django-tasks-db

# Without the app, the command explains what is missing.
DatabaseWorker: Any = BaseCommand
if apps.is_installed("django_tasks_db"):
    DatabaseWorker = import_module("django_tasks_db.management.commands.db_worker").Command


class Command(DatabaseWorker):
    """Counts crashes in a task's worker_ids: two consecutive ids that end with the same run id mean a crash."""

    help = (
        "Runs the tasks of django-tasks-db, each at most once. Marks interrupted tasks as failed first. Start one for "
        "each queue, with litefs_run --on-primary."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--repeat-interrupted",
            action="store_true",
            help=f"Run an interrupted task again, unless it has killed its worker {MAX_CRASHES} times.",
        )
        # With DEBUG, the reloader's second process would keep running if litefs_run is killed.
        parser.set_defaults(reload=False)

    def handle(self, **options: Any) -> None:
        refuse_litefs_on_windows()
        if DatabaseWorker is BaseCommand:
            raise CommandError('INSTALLED_APPS lacks "django_tasks_db". Install django-tasks-db, and add it there.')
        if options["exclude_queues"] and "*" not in options["queue_name"].split(","):
            raise CommandError("--exclude-queues can only be used with --queue-name=*")
        if options["reload"] or not site_conf.is_enabled():  # the reloader runs this method in two processes
            self._work(options)
            return
        from litefs_django.jobs.queue_locks import locked_queues  # needs Linux

        run_path = site_conf.get_settings().run_path
        with locked_queues(run_path, options["backend_name"], options["queue_name"], options["exclude_queues"]):
            self._work(options)

    def _work(self, options: dict[str, Any]) -> None:
        self.configure_logging(options["verbosity"])
        run_id = current_run_id()
        for result in _running_tasks(options["backend_name"], options["queue_name"], options["exclude_queues"]):
            task = f"{result.task_path} ({result.id})"
            if not options["repeat_interrupted"]:
                _fail(result, TaskInterrupted(task))
            elif _has_crashed_too_often(result.worker_ids, run_id):
                _fail(result, WorkerCrashed(task))
            else:
                result.status = "READY"
                result.save(update_fields=["status"])
        options["worker_id"] = f"{options['worker_id'][: _MAX_ID_LENGTH - len(run_id) - 1]}@{run_id}"
        if options["reload"]:
            super().handle(**options)
        else:
            _run_worker(options)


def _run_worker(options: dict[str, Any]) -> None:
    from django_tasks_db.management.commands.db_worker import Worker

    from litefs_django.jobs import task_worker

    worker = Worker(
        queue_names=options["queue_name"].split(","),
        excluded_queue_names=options["exclude_queues"].split(","),
        backend_name=options["backend_name"],
        worker_id=options["worker_id"],
        interval=options["interval"],
        batch=options["batch"],
        startup_delay=options["startup_delay"],
        max_tasks=options["max_tasks"],
    )
    worker.configure_signals()
    task_worker.run(worker)


def _has_crashed_too_often(worker_ids: list[str], run_id: str) -> bool:
    """Return True if an interrupted task has just killed its worker, and has reached the limit with that."""
    run_ids = [worker_id.rpartition("@")[2] for worker_id in worker_ids if "@" in worker_id]
    crashes = [earlier == later for earlier, later in pairwise([*run_ids, run_id])]
    return sum(crashes) >= MAX_CRASHES and crashes[-1]


def _running_tasks(backend: str, queues: str, excluded: str) -> list[Any]:
    """Return the running tasks of this backend and these queues."""
    from django_tasks_db.models import DBTaskResult

    from litefs_django.jobs.task_worker import in_queues

    return list(in_queues(DBTaskResult.objects.running(), backend, queues.split(","), excluded.split(",")))


def _fail(result: Any, error: Exception) -> None:
    from django_tasks_db.compat import task_finished
    from django_tasks_db.utils import exclusive_transaction

    # A replica fails before the report. A worker that dies after it leaves the task to the next one.
    with exclusive_transaction(router.db_for_write(type(result), instance=result)):
        result.set_failed(error)
        report_interruption(str(result.id), result.task_path)
    logger.error("%s", error)
    try:
        task_finished.send(sender=type(result.task.get_backend()), task_result=result.task_result)
    except Exception:
        logger.exception("Cannot send task_finished for the task %s", result.id)
