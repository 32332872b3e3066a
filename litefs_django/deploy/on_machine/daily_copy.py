"""Starts this machine's daily copy, and deletes old copies (../DESIGN.md, "Kept copies")."""

import logging
import subprocess
import time
from tempfile import TemporaryFile

from litefs_django.deploy.common.kept_copy import DAILY
from litefs_django.deploy.on_machine.copy_store import CopyStore
from litefs_django.deploy.on_machine.machine_files import read_text
from litefs_django.deploy.this_site import here
from litefs_django.health.rules import Problem, Rule
from litefs_django.system.paths import exists

logger = logging.getLogger(__name__)

INTERVAL = 30.0  # seconds between two calls of `DailyCopy.step`

_DAY = 24 * 3600.0
_FIRST_DELAY = 120.0  # after the node's start, which needs the processor
_FIRST_RETRY = 600.0  # doubles with each failure
_LAST_RETRY = 4 * 3600.0
_TIMEOUT = 4 * 3600.0
_POLL_INTERVAL = 0.2
_REPORTED_FAILURES = 3  # in a row; a change of the primary can cause one
_COMMAND = ("nice", "python", "manage.py", "litefs_deploy", "--task=keep_daily")
_FIX = 'Correct that on {node}, or set LITEFS["BACKUP"] and deploy. To try again now, restart {node}.'


class DailyCopy:
    """One thread calls `step`, and any thread may call `problems`. A site with a backup gets no daily copies."""

    def __init__(self, node: str, *, has_backup: bool) -> None:
        self._node = node
        self._has_backup = has_backup
        self._store = CopyStore()
        self._next_attempt = time.monotonic() + _FIRST_DELAY
        self._failures: list[str] = []  # the reason of each one since the last copy

    def problems(self) -> list[Problem]:
        failures = self._failures
        if len(failures) < _REPORTED_FAILURES:
            return []
        message = f"The daily copy of the databases fails on {self._node}: {failures[-1]}"
        return [Rule.BACKUP_FAILS.problem(message, self._node, _FIX.format(node=self._node))]

    def step(self) -> None:
        if not _may_copy():
            return
        if exists(here.COPIES):
            with self._store.locked():
                self._store.prune()
        if self._has_backup or self._has_recent_copy():
            self._failures = []
        elif time.monotonic() >= self._next_attempt and (failure := _run_task()):
            logger.warning("the daily copy has failed: %s", failure)
            self._next_attempt = time.monotonic() + min(_FIRST_RETRY * 2 ** len(self._failures), _LAST_RETRY)
            self._failures = [*self._failures[-10:], failure]

    def _has_recent_copy(self) -> bool:
        # A copy from the future is from a wrong clock, and must not prevent all later ones.
        return any(copy.kind == DAILY and abs(time.time() - copy.second) < _DAY for copy in self._store.read_all())


def _may_copy() -> bool:
    """Return True unless a command of litefs_deploy runs, or has left the data half changed."""
    return not exists(here.LOCK_TOKEN) and read_text(here.SERVER_STATUS).startswith(("serving", "failed"))


def _run_task() -> str:
    """Make a copy with the current release. Return why that has failed, or "" if it has worked, or has given way."""
    command = [str(here.CURRENT / "run"), *_COMMAND]
    deadline = time.monotonic() + _TIMEOUT
    with TemporaryFile(dir=here.RUN) as arguments, TemporaryFile("w+", errors="replace", dir=here.RUN) as output:
        arguments.write(b"{}")
        arguments.seek(0)
        with subprocess.Popen(command, stdin=arguments, stdout=output, stderr=output) as process:
            while process.poll() is None and _may_copy() and time.monotonic() < deadline:
                time.sleep(_POLL_INTERVAL)
            process.kill()
        if process.returncode == 0 or not _may_copy():
            return ""
        if time.monotonic() >= deadline:
            return f"It has not finished within {_TIMEOUT / 3600:g} hours."
        output.seek(0)
        last_line = output.read().strip().rpartition("\n")[2]
    return last_line.removeprefix("CommandError: ") or f"Its process has ended with the status {process.returncode}."
