"""`manage.py litefs_worker`: the worker of django-tasks-db, for a site whose primary can change."""

from importlib import import_module
from typing import Any

from django.apps import apps
from django.core.management.base import BaseCommand, CommandError, CommandParser

from litefs_django.conf import site_conf
from litefs_django.management.windows import refuse_litefs_on_windows
from litefs_django.worker_crashes import MAX_CRASHES, current_run_id

# Without the app, the command explains what is missing.
DatabaseWorker: Any = BaseCommand
if apps.is_installed("django_tasks_db"):
    DatabaseWorker = import_module("django_tasks_db.management.commands.db_worker").Command


class Command(DatabaseWorker):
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
        from litefs_django.jobs import task_worker  # needs django-tasks-db

        self.configure_logging(options["verbosity"])
        run_id = current_run_id()
        queues = options["queue_name"].split(",")
        excluded = options["exclude_queues"].split(",")
        task_worker.settle_interrupted(
            options["backend_name"], queues, excluded, run_id, repeats=options["repeat_interrupted"]
        )
        options["worker_id"] = task_worker.with_run_id(options["worker_id"], run_id)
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
