"""Protects a running task from a planned stop of its worker, and reports one that a failure has interrupted.

The results of failed tasks store the paths of both exceptions, and sites import them from here. So they cannot move.
"""

import hashlib
import logging
import os
from contextlib import AbstractContextManager, nullcontext

from litefs_django.conf import site_conf
from litefs_django.conf.own_litefs import is_own_litefs
from litefs_django.ipc.node_file import RUN_ID_VARIABLE, NodeFile

logger = logging.getLogger("litefs_django.tasks")

# With `litefs_worker --repeat-interrupted`, a task fails when its worker has died this often.
MAX_CRASHES = 3


class TaskInterrupted(Exception):
    """The error of a task whose worker has ended before it could save a result. The argument names the task."""

    def __str__(self) -> str:
        return (
            f"The task {self.args[0]} was interrupted, because its worker or its node has failed or was stopped. It "
            "may have done nothing, a part of its work, or all of it."
        )


class WorkerCrashed(Exception):
    """The error of a task that is not repeated, because its worker has died each time."""

    def __init__(self, task: object) -> None:
        super().__init__(
            f"The worker died {MAX_CRASHES} times while it ran the task {task}, so the task is not repeated. It may "
            "need too much memory, or crash in a library. The log of litefs_run shows how the worker exited."
        )


def running_task() -> AbstractContextManager[bool]:
    """Return the context in which a worker takes and runs one task. It yields False if the worker must take none."""
    if not site_conf.is_enabled():
        return nullcontext(True)
    from litefs_django.ipc.unfinished_requests import Kind  # needs Linux
    from litefs_django.ipc.unfinished_tasks import counted_as

    return counted_as(Kind.TASK, site_conf.get_settings().run_path)


def report_interruption(task_id: str, name: str) -> None:
    """Let litefs_status report a task that is not repeated."""
    if not site_conf.is_enabled() or is_own_litefs(site_conf.get_settings()):
        return
    from litefs_django.health import interrupted_tasks

    try:
        interrupted_tasks.record(site_conf.get_settings().data_path, task_id, name)
    except OSError as error:
        logger.error("Cannot add the interrupted task %s (%s) to the status: %s", name, task_id, error)


def current_run_id() -> str:
    """Return an id that stays the same if a worker exits by itself and is restarted.

    The id changes when litefs_run stops its --on-primary commands, and when LiteFS restarts.
    """
    generation = NodeFile(site_conf.get_settings().run_path).generation() if site_conf.is_enabled() else None
    return hashlib.sha256(f"{os.environ.get(RUN_ID_VARIABLE)} {generation}".encode()).hexdigest()[:12]
