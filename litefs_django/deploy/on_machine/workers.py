"""The --on-primary command of litefs_run: runs the WORKERS of the release that the server runs."""

import fcntl
import json
import math
import os
import secrets
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from litefs_django.deploy.journal import label_of, to_journal
from litefs_django.deploy.on_machine.changes import Changes
from litefs_django.deploy.on_machine.machine_files import read_manifest, read_text, read_variables
from litefs_django.deploy.this_site import here
from litefs_django.ipc.node_file import RUN_ID_VARIABLE
from litefs_django.ipc.unfinished_tasks import Drain
from litefs_django.system.atomic_file import write_atomically
from litefs_django.system.paths import exists

# Seconds.
_RESTART_DELAY = 2.0
_STOP_TIMEOUT = 30.0  # at a deploy; at a change of the primary, litefs_run has its own
_TASK_INTERVAL = 0.1
_HISTORY = 600.0  # in which exits are counted
_RECOVERED = 120.0  # without an exit, after which a worker is healthy again

_MAX_FAILURES = 2
_MAX_EXITS = 5  # some workers exit with 0 after a number of tasks


class _Exit(NamedTuple):
    code: int
    time: float


class Exits:
    """Finds the workers of a release that keep exiting, and lists them in a file.

    The supervisor does not see these exits. So reporter.py and as_root/worker_check.py read that file.
    """

    def __init__(self, release: Path) -> None:
        self._release = release
        self._recent: dict[str, list[_Exit]] = {}  # by command
        self._faults: dict[str, tuple[str, float]] = {}  # by command: the message, and its monotonic expiry time

    def record(self, command: str, code: int) -> None:
        print(f"WARNING {command} exited with {code}", flush=True)  # noqa: T201
        now = time.monotonic()
        recent = [earlier for earlier in self._recent.get(command, ()) if now - earlier.time < _HISTORY]
        recent.append(_Exit(code, now))
        self._recent[command] = recent
        failures = sum(ended.code != 0 for ended in recent)
        if failures >= _MAX_FAILURES or len(recent) >= _MAX_EXITS:
            # The readers check the time, so a fault also expires if this process is killed.
            self._faults[command] = (f'The worker "{command}" keeps exiting (code {code}).', now + _RECOVERED)
            # The workers must restart, even if the report cannot be written.
            with suppress(OSError):
                write_atomically(here.EXITING_WORKERS, json.dumps({self._release.name: list(self._faults.values())}))


def served_release() -> Path | None:
    """Return the release in the status that server.py's `_write_state` writes, or None while no worker may run."""
    status = read_text(here.SERVER_STATUS)
    if not status:
        return None
    state, release, *_ = status.split()
    if state != "serving" or exists(here.HOLD_WORKERS):
        return None
    return here.CURRENT.with_name("releases") / release


class _Worker:
    """One of the release's WORKERS. It either has a process, or waits for `next_start`."""

    def __init__(self, release: Path, command: list[str], environment: Mapping[str, str]) -> None:
        self.process: subprocess.Popen[bytes] | None = None
        self.next_start = 0.0  # by the monotonic clock
        self._release = release
        self._command = command
        self._environment = environment

    def keep_running(self, exits: Exits) -> None:
        """Record an exit of the process, and start a new one when that is due."""
        code = self.process.poll() if self.process else None
        if code is not None:
            exits.record(" ".join(self._command), code)
            self.process = None
            self.next_start = time.monotonic() + _RESTART_DELAY
        if self.process is None and time.monotonic() >= self.next_start:
            # It inherits the lock with which litefs_run keeps it from running on two nodes.
            arguments = [*to_journal(label_of(self._command)), str(self._release / "run"), *self._command]
            self.process = subprocess.Popen(arguments, close_fds=False, env=self._environment)


def run_workers(release: Path, stop: threading.Event, changes: Changes) -> None:
    """Keep the workers running until `stop` is set, or the release or its variables change.

    Return when they have ended.
    """
    commands = read_manifest(release)["workers"]
    exits = Exits(release)
    variables = read_variables()
    # Tasks that the last stop has interrupted must not count as crashes.
    environment = os.environ | {RUN_ID_VARIABLE: secrets.token_hex(8)}
    workers = [_Worker(release, command, environment) for command in commands]
    served = read_text(here.SERVER_STATUS)

    def is_wanted() -> bool:
        # New variables count from the next switch, which changes the server's status.
        has_old_variables = read_text(here.SERVER_STATUS) != served and read_variables() != variables
        return served_release() == release and not has_old_variables

    while True:
        while not stop.is_set() and is_wanted():
            for worker in workers:
                worker.keep_running(exits)
            starts = [worker.next_start for worker in workers if worker.process is None]
            # An exit or a signal ends this wait, too.
            changes.wait(min(starts, default=math.inf) - time.monotonic())
        with closing(Drain(here.LITEFS_RUN)) as drain:
            if _let_tasks_finish(drain, is_wanted, stop):
                here.EXITING_WORKERS.unlink(missing_ok=True)
                _stop_all([worker.process for worker in workers if worker.process])
                return


def _let_tasks_finish(drain: Drain, is_wanted: Callable[[], bool], stop: threading.Event) -> bool:
    """Return True when the workers can be stopped; False if they are wanted again, as after a canceled deploy.

    litefs_run sends SIGTERM only after it has waited for the tasks itself, or if it cannot wait.
    """
    try:
        while drain.has_tasks() and not drain.is_late and not stop.is_set():
            if is_wanted():
                return False
            with suppress(OSError):  # the disk of RUN is full; the deploy then reports that workers are missing
                here.FINISHING_TASKS.touch()
            time.sleep(_TASK_INTERVAL)
        return True
    finally:
        here.FINISHING_TASKS.unlink(missing_ok=True)


def _stop_all(processes: Collection[subprocess.Popen[bytes]]) -> None:
    """Send SIGTERM to the processes, and kill those that do not exit in time."""
    deadline = time.monotonic() + _STOP_TIMEOUT
    for process in processes:
        process.terminate()
    for process in processes:
        with suppress(subprocess.TimeoutExpired):
            process.wait(max(0.0, deadline - time.monotonic()))
        process.kill()
        process.wait()


def main() -> None:
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda number, frame: stop.set())
    changes = Changes(here.SERVER_STATUS, here.HOLD_WORKERS)
    changes.include_signals()
    while not stop.is_set():
        release = served_release()
        if release is None:
            changes.wait()
            continue
        # machine.sh takes this lock to wait until the workers have ended.
        with here.WORKERS_LOCK.open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
            run_workers(release, stop, changes)


if __name__ == "__main__":
    main()
