"""Waits until the workers of a release have started, and prints a JSON list of the reasons why they do not run.

    worker_check.py RELEASE_DIRECTORY RUN_DIRECTORY

The machine's own Python runs this file as root, to read /proc. So it imports only the standard library.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import NamedTuple

FIX = 'Read `litefs_deploy logs`. Check LITEFS_DEPLOY["WORKERS"], and that the requirements contain the program.'

_RUNNER = b"-P\0-m\0litefs_django.deploy.on_machine.workers\0"  # the workers' parent, as in templates/start
_EXITING_WORKERS = "exiting_workers"  # as in layout.py
_FINISHING_TASKS = "finishing_tasks"  # as in layout.py
_MAX_SIZE = 1 << 20  # bytes of that file
_STARTTIME_INDEX = 17  # among the fields of /proc/PID/stat after the parent's pid (proc(5))

# Seconds.
_STARTED = 5.0  # after which an idle worker has started
_STARTED_IF_BUSY = 15.0  # it may still be loading the site
_TIMEOUT = 55.0  # the workers of the release before have 30 s to stop
_TASK_TIMEOUT = 600.0  # for their running tasks, before that; as in unfinished_tasks.py
_POLL_INTERVAL = 0.3


class Process(NamedTuple):
    parent: int
    age: float  # seconds
    is_busy: bool


def read_process(directory: Path) -> Process:
    """Describe the process with this directory in /proc. Raise OSError if it has ended."""
    # The program's name is in parentheses, and may contain spaces.
    _, _, after_name = (directory / "stat").read_bytes().rpartition(b")")
    state, parent, *fields = after_name.split()
    began = int(fields[_STARTTIME_INDEX]) / os.sysconf("SC_CLK_TCK")
    return Process(int(parent), age=time.clock_gettime(time.CLOCK_BOOTTIME) - began, is_busy=state != b"S")


def read_exiting_workers(path: Path, release: Path) -> list[str]:
    """Return a message for each worker of the release that keeps exiting. on_machine/workers.py writes the file."""
    try:
        # The site's user owns the file. Root must neither follow a link, nor wait for a pipe.
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            faults = json.loads(file.read(_MAX_SIZE)).get(release.name, ())
        return [str(message) for message, expires in faults if time.monotonic() < expires]
    except FileNotFoundError:
        return []
    except (OSError, ValueError, TypeError, AttributeError, RecursionError):
        return [f"The record of the workers' exits is unreadable: {path}"]


def _is_started_worker(directory: Path, release: Path, user: int) -> bool:
    """Return True if this directory in /proc belongs to a worker of the release that has run for long enough."""
    try:
        process = read_process(directory)
        parent = Path(f"/proc/{process.parent}")
        _, _, parent_arguments = (parent / "cmdline").read_bytes().partition(b"\0")
        if parent_arguments != _RUNNER or parent.stat().st_uid != user:  # another site has its own user
            return False
        working_directory = (directory / "cwd").readlink()
    except OSError:
        # The process has ended, or has no parent.
        return False
    # A worker may change its directory, so only one in another release is ruled out.
    if working_directory.is_relative_to(release.parent) and not working_directory.is_relative_to(release):
        return False
    return process.age >= (_STARTED_IF_BUSY if process.is_busy else _STARTED)


def find_faults(release: Path, run: Path) -> list[str]:
    """Wait until all workers have started, one keeps exiting, or the time is up. Return the faults."""
    expected = len(json.loads((release / "release.json").read_bytes())["workers"])
    user = run.stat().st_uid
    began = time.monotonic()
    deadline = began + _TIMEOUT
    while True:
        if os.path.lexists(run / _FINISHING_TASKS):
            deadline = min(time.monotonic(), began + _TASK_TIMEOUT) + _TIMEOUT
        started = sum(_is_started_worker(directory, release, user) for directory in Path("/proc").glob("[0-9]*"))
        if faults := read_exiting_workers(run / _EXITING_WORKERS, release):
            return faults
        if started >= expected:
            return []
        if time.monotonic() > deadline:
            return [f"Only {started} of {expected} workers are running."]
        time.sleep(_POLL_INTERVAL)


if __name__ == "__main__":
    print(json.dumps(find_faults(Path(sys.argv[1]), Path(sys.argv[2]))))  # noqa: T201
