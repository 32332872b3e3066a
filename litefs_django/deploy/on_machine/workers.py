"""The --on-primary command of litefs_run: runs the WORKERS of the release that the server runs."""

from __future__ import annotations

import fcntl
import json
import math
import secrets
import signal
import subprocess
import threading
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from litefs_django._litefs.health.rules import Problem, Rule
from litefs_django._litefs.system.atomic_file import write_atomically
from litefs_django._litefs.system.node_file import RUN_ID_VARIABLE
from litefs_django._litefs.system.paths import exists
from litefs_django.deploy import layout
from litefs_django.deploy.as_root.worker_check import FIX, HISTORY, Exit, judge
from litefs_django.deploy.on_machine.changes import Changes
from litefs_django.deploy.on_machine.variables import without_site_variables

_RESTART_DELAY = 2.0  # seconds
_STOP_TIMEOUT = 30.0  # at a deploy; at a change of the primary, litefs_run has its own


class Exits:
    """The recent exits of a release's workers. The supervisor does not see them, so server.py reports them."""

    def __init__(self, release: Path) -> None:
        self._release = release
        self._recent: list[Exit] = []

    def record(self, command: str, code: int) -> None:
        # worker_check.py reads this line from the journal, also in later versions.
        print(f"{command} exited with {code}", flush=True)  # noqa: T201
        now = time.monotonic()
        self._recent = [recent for recent in self._recent if now - recent.time < 2 * HISTORY]
        self._recent.append(Exit(command, code, now))
        # Each fault includes the time of its end, so it also expires if this process is killed.
        if faults := judge(self._recent):
            # The workers must restart, even if the report cannot be written.
            with suppress(OSError):
                write_atomically(layout.EXITING_WORKERS, json.dumps({self._release.name: faults}))


def exiting_workers(release: Path, node: str) -> list[Problem]:
    """Return the faults that `Exits` has recorded for this release, unless they have expired."""
    try:
        faults_by_release = json.loads(layout.EXITING_WORKERS.read_bytes())
    except FileNotFoundError:
        return []
    faults = faults_by_release.get(release.name, ())
    return [Rule.WORKER_EXITS.problem(fault, node, FIX) for fault, end in faults if time.monotonic() < end]


def served_release() -> Path | None:
    """Return the server's release, or None while no worker may run."""
    try:
        state, release, *_ = layout.SERVER_STATUS.read_text().split()
    except FileNotFoundError:
        return None
    if state != "serving" or exists(layout.HOLD_WORKERS):
        return None
    return layout.CURRENT.with_name("releases") / release


def run_workers(release: Path, stop: threading.Event, changes: Changes) -> None:
    """Keep the workers running until `stop` is set or the release changes. Return when they have ended."""
    commands = json.loads((release / "release.json").read_text("utf-8"))["workers"]
    processes: dict[int, subprocess.Popen[bytes]] = {}
    next_start = dict.fromkeys(range(len(commands)), 0.0)
    exits = Exits(release)
    # Tasks that the last stop has interrupted must not count as crashes.
    environment = without_site_variables() | {RUN_ID_VARIABLE: secrets.token_hex(8)}
    while not stop.is_set() and served_release() == release:
        for number, command in enumerate(commands):
            code = processes[number].poll() if number in processes else None
            if code is not None:
                exits.record(" ".join(command), code)
                del processes[number]
                next_start[number] = time.monotonic() + _RESTART_DELAY
            if number not in processes and time.monotonic() >= next_start[number]:
                # They inherit the lock with which litefs_run keeps them from running on two nodes.
                processes[number] = subprocess.Popen([release / "run", *command], close_fds=False, env=environment)
        starts = [start for number, start in next_start.items() if number not in processes]
        changes.wait(min(starts, default=math.inf) - time.monotonic())
    layout.EXITING_WORKERS.unlink(missing_ok=True)
    _stop_all(processes.values())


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
    changes = Changes(layout.SERVER_STATUS, layout.HOLD_WORKERS)
    changes.include_signals()
    while not stop.is_set():
        release = served_release()
        if release is None:
            changes.wait()
            continue
        # machine.sh takes this lock to wait until the workers have ended.
        with layout.WORKERS_LOCK.open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
            run_workers(release, stop, changes)


if __name__ == "__main__":
    main()
