"""Lets each loop and each task of a node's processes fail once. Python imports this if it is on PYTHONPATH.

LITEFS_TEST_FAILED is a directory, which gets a file for each that has failed.
"""

import os
import sys
import threading
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any


def fail_once(name: str) -> None:
    try:
        (Path(os.environ["LITEFS_TEST_FAILED"]) / name).touch(exist_ok=False)
    except FileExistsError:
        return
    raise ZeroDivisionError(f"injected into {name}")


def break_loops() -> None:
    from litefs_django.system.threads import Loop

    create = Loop.__init__

    def create_failing(loop: Loop, name: str, step: Callable[[], object], interval: float) -> None:
        create(loop, name, lambda: (fail_once(name), step()), interval)

    Loop.__init__ = create_failing


def break_tasks() -> None:
    from litefs_django.system.event_loop import BackgroundTasks

    start = BackgroundTasks.start

    unspent = threading.Lock()

    def fail_alone(name: str) -> None:
        """Let at most one fail in each process, so that each has to end one."""
        if unspent.acquire(blocking=False):
            fail_once(name)
            unspent.release()

    async def failing(work: Any) -> Any:
        try:
            fail_alone(work.__qualname__)
        except ZeroDivisionError:
            work.close()
            raise
        return await work

    def start_failing(tasks: BackgroundTasks, work: Coroutine[Any, Any, Any], *, is_vital: bool = True) -> Any:
        return start(tasks, failing(work) if is_vital else work, is_vital=is_vital)

    BackgroundTasks.start = start_failing


if "litefs_django.supervisor" in sys.orig_argv:
    break_loops()
elif "litefs_django.cluster.election" in sys.orig_argv:
    break_loops()
    break_tasks()
