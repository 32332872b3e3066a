"""The last run of each scheduled command on this machine. templates/scheduled.service writes the records."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

from litefs_django._litefs.health.rules import Problem, Rule
from litefs_django.deploy import layout

_VERSION = "1"


class Run(NamedTuple):
    """`ended` is a Unix time, and `failure` is "" after a success."""

    unit: str
    ended: float
    failure: str

    def as_problem(self, command: str, node: str) -> Problem:
        rule, when = Rule.SCHEDULE_FAILED, datetime.fromtimestamp(self.ended, UTC)
        return rule.problem(
            f'The scheduled command "{command}" failed on {when:%Y-%m-%d %H:%M} UTC ({self.failure}).',
            node,
            f"Read `journalctl -u {self.unit}` on {node}. To retry, run on the primary: systemctl start {self.unit}",
        )


def last_runs(units: Iterable[str]) -> Iterator[Run]:
    for unit in units:
        with suppress(FileNotFoundError, ValueError):  # a power cut can leave an empty file
            path = layout.SCHEDULED / unit
            version, *result = path.read_text().split()
            if version == _VERSION:
                yield Run(unit, path.stat().st_mtime, "" if "success" in result else " ".join(result))


def forget_runs_before(times: Mapping[str, float]) -> None:
    """Remove the records of the units that another machine has run since."""
    for run in last_runs(path.name for path in layout.SCHEDULED.iterdir() if path.name in times):
        if run.ended < times[run.unit]:
            (layout.SCHEDULED / run.unit).unlink()
