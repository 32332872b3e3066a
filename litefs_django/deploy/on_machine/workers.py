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
        print(f"{command} exited with {code}", flush=True)  # noqa: T201 - worker_check.py of later versions reads it
        now = time.monotonic()
        self._recent = [*(each for each in self._recent if now - each.time < 2 * HISTORY), Exit(command, code, now)]
        if faults := judge(self._recent):  # they expire, also if this process is killed
            with suppress(OSError):
                write_atomically(layout.EXITING_WORKERS, json.dumps({self._release.name: faults}))


def exiting_workers(release: Path, node: str) -> list[Problem]:
    with suppress(FileNotFoundError):
        faults = json.loads(layout.EXITING_WORKERS.read_bytes()).get(release.name, ())
        return [Rule.WORKER_EXITS.problem(fault, node, FIX) for fault, end in faults if time.monotonic() < end]
    return []


def served_release() -> Path | None:
    """Return None while no worker may run."""
    with suppress(FileNotFoundError):
        state, release, *_ = layout.SERVER_STATUS.read_text().split()
        if state == "serving" and not exists(layout.HOLD_WORKERS):
            return layout.CURRENT.with_name("releases") / release
    return None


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
    deadline = time.monotonic() + _STOP_TIMEOUT
    for process in processes.values():
        process.terminate()
    for process in processes.values():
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
        with layout.WORKERS_LOCK.open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
            run_workers(release, stop, changes)


if __name__ == "__main__":
    main()
