"""Distinguishes a task that has killed its worker from one that a failover or a deploy has interrupted.

The results of failed tasks store the path of `WorkerCrashed`, and sites import it from there. So it cannot move.
"""

from __future__ import annotations

import hashlib
import os

from litefs_django import conf
from litefs_django._litefs.system.node_file import RUN_ID_VARIABLE, NodeFile

# A task fails when its worker has died this often.
MAX_CRASHES = 3


class WorkerCrashed(Exception):
    """The error of a task that is not repeated, because its worker has died each time."""

    def __init__(self, task: object) -> None:
        super().__init__(
            f"The worker died {MAX_CRASHES} times while it ran the task {task}, so the task is not repeated. It may "
            "need too much memory, or crash in a library. The log of litefs_run shows how the worker exited."
        )


def current_run_id() -> str:
    """Return an id that stays the same if a worker exits by itself and is restarted.

    The id changes when litefs_run stops its --on-primary commands, and when LiteFS restarts.
    """
    generation = NodeFile(conf.get_settings().run_path).generation() if conf.is_enabled() else None
    return hashlib.sha256(f"{os.environ.get(RUN_ID_VARIABLE)} {generation}".encode()).hexdigest()[:12]
