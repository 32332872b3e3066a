"""The tasks and cron jobs that run on this machine. A planned stop of their process or role waits for them.

They start at most once, so they use the locks of `unfinished_requests`. But they may run for minutes. So they are
waited for before any request is held back, and before their process gets a signal.
"""

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from litefs_django.ipc.unfinished_requests import Gate, Kind, RunningRequest

TIMEOUT = 600.0  # seconds; a task that hangs must not block a deploy or a restart for ever


@contextmanager
def counted_as(kind: Kind, run_path: Path) -> Iterator[bool]:
    """Let a planned stop wait for the block. Yield False if one has begun: the block must start nothing then."""
    try:
        running = RunningRequest(run_path)
    except OSError:  # litefs_run is not running
        running = None
    if running is None:
        yield True
        return
    with closing(running):
        running.count_as(kind)
        yield not running.is_held_back(kind)


def are_jobs_held_back(run_path: Path) -> bool:
    """Return True while a planned change lets no cron job start on this node."""
    with suppress(FileNotFoundError), closing(RunningRequest(run_path)) as request:
        return request.is_held_back(Kind.JOB)
    return False


class Drain:
    """Keeps new tasks from starting until `close`, except while `find_running` waits for a job. No method blocks."""

    def __init__(self, run_path: Path) -> None:
        self._deadline = time.monotonic() + TIMEOUT
        self._gate: Gate | None = None
        self._waits_for_tasks = False
        try:
            self._gate = Gate(run_path)
        except OSError:  # a cleaner of old files has removed the file; the stop must go on
            return
        self._gate.hold_back(Kind.TASK)

    @property
    def is_late(self) -> bool:
        return time.monotonic() > self._deadline

    def has_tasks(self) -> bool:
        """Return True while a worker runs a task."""
        return self._gate is not None and self._gate.has_running(Kind.TASK)

    def has_jobs(self) -> bool:
        """Return True while a cron job runs. Once none does, keep new ones from starting."""
        if self._gate is None:
            return False
        if not self._gate.has_running(Kind.JOB):
            self.hold_back_jobs()
        return self._gate.has_running(Kind.JOB)

    def hold_back_jobs(self) -> None:
        if self._gate is not None:
            self._gate.hold_back(Kind.JOB)

    def find_running(self) -> str:
        """Return "a task" or "a cron job" while one runs; otherwise "".

        Jobs come first, and the queue moves meanwhile, because a job may wait for a task. A job that starts later does
        not end the wait for the tasks: with frequent jobs, new tasks would start for ever.
        """
        if self._gate is None:
            return ""
        if not self._waits_for_tasks and self._gate.has_running(Kind.JOB):
            self._gate.let_through(Kind.TASK)
            return "a cron job"
        self._gate.hold_back(Kind.TASK)
        self._waits_for_tasks = self.has_tasks()
        if self._waits_for_tasks:
            return "a task"
        return "a cron job" if self.has_jobs() else ""

    def close(self) -> None:
        if self._gate is not None:
            self._gate.close()
            self._gate = None
