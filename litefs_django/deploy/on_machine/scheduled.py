"""The runs of the scheduled commands on this machine. templates/scheduled.service writes the records.

A record is a file with the unit's name. It has a version, systemd's result and the exit status, like "1 exit-code 2".
"""

import re
import time
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime
from typing import NamedTuple

from litefs_django.deploy import layout
from litefs_django.deploy.this_site import here
from litefs_django.health.rules import Problem, Rule
from litefs_django.system.systemd import next_run

_VERSION = "1"
_RUN_TIMEOUT = 600.0  # seconds; a frequent command may miss some runs


class Run(NamedTuple):
    """A finished run. `ended` is a Unix time, and `failure` is "" after a success."""

    unit: str
    ended: float
    failure: str

    def as_problem(self, command: str, node: str) -> Problem:
        when = datetime.fromtimestamp(self.ended, UTC)
        return Rule.SCHEDULE_FAILED.problem(
            f'The scheduled command "{command}" failed on {when:%Y-%m-%d %H:%M} UTC ({self.failure}).',
            node,
            f"Read `journalctl -u {self.unit}` on {node}. To retry, run on the primary: systemctl start {self.unit}",
        )


def last_runs(units: Iterable[str]) -> Iterator[Run]:
    """Yield the last run of each of these units that has a record."""
    for unit in units:
        path = here.SCHEDULED / unit
        try:
            version, *result = path.read_text().split()
            ended = path.stat().st_mtime
        except FileNotFoundError, ValueError:
            # The unit has not run here, or a power cut has left an empty file.
            continue
        if version == _VERSION:
            failure = "" if "success" in result else " ".join(result)
            yield Run(unit, ended, failure)


def forget_runs_before(times: Mapping[str, float]) -> None:
    """Remove the records of the units that another machine has run since."""
    units = [path.name for path in here.SCHEDULED.iterdir() if path.name in times]
    for run in last_runs(units):
        if run.ended < times[run.unit]:
            (here.SCHEDULED / run.unit).unlink()


def overdue_runs(commands: Mapping[str, str], node: str) -> Iterator[Problem]:
    """Yield a problem for each command that still runs at its next time. systemd starts no second one."""
    for unit, command in commands.items():
        try:
            began = int((layout.RUNNING_UNITS / unit).stat().st_mtime)
            is_overdue = _is_overdue(unit, began)
        except FileNotFoundError:
            # The command is not running, or has no timer.
            continue
        if is_overdue:
            yield Rule.SCHEDULE_FAILED.problem(
                f'The scheduled command "{command}" has been running since '
                f"{datetime.fromtimestamp(began, UTC):%Y-%m-%d %H:%M} UTC, so its later runs are skipped.",
                node,
                f"Read `journalctl -u {unit}` on {node}. To end this run there: systemctl stop {unit}",
            )


def _is_overdue(unit: str, began: int) -> bool:
    if time.time() <= began + _RUN_TIMEOUT:
        return False
    timer = (layout.UNITS / f"{unit}.timer").read_text()  # from templates/scheduled.timer
    times = re.findall("^OnCalendar=(.+)", timer, re.MULTILINE)
    return any(next_run(when, began) < time.time() for when in times)
