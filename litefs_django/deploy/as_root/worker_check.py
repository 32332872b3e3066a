"""Prints, as JSON, why the workers of a release do not run. It waits until they have started.

The machine's own Python runs this file as root, to read /proc and the journal. So it imports only the standard library.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

FIX = 'Read `litefs_deploy logs`. Check LITEFS_DEPLOY["WORKERS"], and that the requirements contain the program.'
HISTORY = 600.0  # seconds in which exits are counted
_RECOVERED = 120.0  # seconds without an exit after which a worker is healthy again

_RUNNER = b"-P\0-m\0litefs_django.deploy.on_machine.workers\0"
_SERVER_STATUS = Path("/run/litefs-site/server")
_EXITED = " exited with "
_STARTED = 5.0  # seconds after which an idle worker has started
_STARTED_IF_BUSY = 15.0  # it may still be loading the site
_TIMEOUT = 55.0  # the workers of the release before have 30 s to stop
_MAX_FAILURES = 2
_MAX_EXITS = 5  # some workers exit with 0 after a number of tasks
_STARTTIME_INDEX = 17  # among the fields of /proc/PID/stat after the parent's pid (proc(5))


class Worker(NamedTuple):
    age: float
    is_busy: bool


class Exit(NamedTuple):
    command: str
    code: int
    time: float


def running_workers(release: Path) -> Iterator[Worker]:
    for process in Path("/proc").glob("[0-9]*"):
        try:
            worker = _read_worker(process, release)
        except OSError:
            # The process has ended, or has no parent.
            continue
        if worker is not None:
            yield worker


def _read_worker(process: Path, release: Path) -> Worker | None:
    """Return None unless this directory in /proc belongs to a worker of the release."""
    _, _, after_name = (process / "stat").read_bytes().rpartition(b")")
    state, parent, *fields = after_name.split()
    _, _, parent_arguments = Path(f"/proc/{int(parent)}/cmdline").read_bytes().partition(b"\0")
    if parent_arguments != _RUNNER:
        return None
    directory = (process / "cwd").readlink()
    is_in_other_release = directory.is_relative_to(release.parent) and not directory.is_relative_to(release)
    if is_in_other_release:
        return None
    began = int(fields[_STARTTIME_INDEX]) / os.sysconf("SC_CLK_TCK")
    return Worker(age=time.clock_gettime(time.CLOCK_BOOTTIME) - began, is_busy=state != b"S")


def _has_started(worker: Worker) -> bool:
    return worker.age >= (_STARTED_IF_BUSY if worker.is_busy else _STARTED)


def judge(exits: Sequence[Exit]) -> list[tuple[str, float]]:
    """Return a message for each worker that keeps exiting, and the time until which it holds. Exits are in order."""
    faults = []
    last_exits = {each.command: each for each in exits}
    for command, last in last_exits.items():
        codes = [each.code for each in exits if each.command == command and last.time - each.time < HISTORY]
        failures = [code for code in codes if code != 0]
        if len(failures) >= _MAX_FAILURES or len(codes) >= _MAX_EXITS:
            faults.append((f'The worker "{command}" keeps exiting (code {last.code}).', last.time + _RECOVERED))
    return faults


def parse_exits(commands: Sequence[str], log: str) -> list[Exit]:
    pattern = rf"^(\d+\.\d+) .*\| ({'|'.join(map(re.escape, commands))}){_EXITED}(-?\d+)$"
    return [Exit(command, int(code), float(at)) for at, command, code in re.findall(pattern, log, re.MULTILINE)]


def _read_exits() -> str:
    """Return the recent lines about exits, since the release began to serve."""
    since = time.time() - HISTORY
    with suppress(OSError):
        since = max(since, _SERVER_STATUS.lstat().st_mtime)
    command = ["journalctl", "--quiet", "--unit=litefs-site", "--output=short-unix", "--all", f"--since=@{since:.3f}"]
    return subprocess.run([*command, f"--grep={_EXITED}"], capture_output=True).stdout.decode(errors="replace")


def find_faults(release: Path) -> list[str]:
    commands = [" ".join(each) for each in json.loads((release / "release.json").read_bytes())["workers"]]
    deadline = time.monotonic() + _TIMEOUT
    while True:
        workers = list(running_workers(release))
        exits = parse_exits(commands, _read_exits())
        failing = [fault for fault, end in judge(exits) if time.time() < end]
        if failing:
            return failing
        started = len([worker for worker in workers if _has_started(worker)])
        if started >= len(commands):
            return []
        if time.monotonic() > deadline:
            return [f"Only {started} of {len(commands)} workers are running."]
        time.sleep(0.3)


if __name__ == "__main__":
    print(json.dumps(find_faults(Path(sys.argv[1]))))  # noqa: T201
