"""The state of the backup, as the primary reports it, and its problems."""

import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from litefs_django.backup.delays import longest
from litefs_django.backup.status_file import BackupStatus, is_recent_upload, parse
from litefs_django.conf.validators import database_name_problem
from litefs_django.health.facts import Facts
from litefs_django.health.rules import Problem, Rule
from litefs_django.health.storage_errors import explain
from litefs_django.litefs.positions import parse_positions

_INTERRUPTION_TIMEOUT = 60.0  # seconds until an interruption is a problem
_TEST_INTERVAL = 8 * 86400.0  # seconds; the largest databases are tested each week
_MAX_NAMED = 3  # databases with the same kind of problem


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupReport:
    """State of one database's backup, which `node` writes.

    - `behind`: seconds since the backup last had all transactions, without the time in which the site was off
    - `copying_for`: the part of `behind` in which the first snapshot has been on its way without an error
    - `tested_at`: when it was last restored as a test; None if it never was
    - `untested_for`: seconds since then, or for which the site has run without a test
    - `error`: why transactions cannot be stored, or the last test failed; otherwise ""
    - `failing_for`: seconds since the errors began
    - `needs_decision`: True if the error lasts until an admin acts
    - `has_unfinished_upload`: True if one was cut off in the last days, so that its parts may be billed
    - `is_left_out`: True if the node does not try to store it
    """

    database: str
    node: str
    behind: float
    tested_at: datetime | None
    untested_for: float
    copying_for: float = 0.0
    error: str = ""
    failing_for: float = 0.0
    needs_decision: bool = False
    has_unfinished_upload: bool = False
    is_left_out: bool = False

    @property
    def delay(self) -> float:
        """The backup's delay in seconds. The first copy of a large database may take any time."""
        return self.behind - self.copying_for


def backup_reports(facts: Facts) -> Iterator[BackupReport]:
    """Yield a report for each database if there is a backup."""
    if not facts.settings.backup:
        return
    for name, supervisor in facts.supervisors.items():
        if supervisor.role == "primary":
            yield from _reports_of_primary(facts, name)


def _reports_of_primary(facts: Facts, name: str) -> Iterator[BackupReport]:
    """Yield a report for each database in DATABASES, then for each other one that the node has."""
    supervisor = facts.supervisors[name]
    if supervisor.backup is None:
        return
    statuses = parse(supervisor.backup)
    uptime = supervisor.uptime or 0.0
    # The times in the statuses are of the primary's clock.
    now = supervisor.time or time.time()
    configured = [database.name for database in facts.settings.databases]
    for database in configured:
        # Without a status, the backup process has not been able to start.
        status = statuses.get(database, BackupStatus())
        yield _report(facts, database, name, status, uptime, now)

    for database, position in sorted(parse_positions(supervisor.positions).items()):
        if database in configured or position.is_deletion:
            continue
        if fault := database_name_problem(database):
            status = BackupStatus(error=f"its name {fault}")
        elif not statuses:
            status = BackupStatus()
        else:
            # The backup process finds a new database within a second.
            status = statuses.get(database, BackupStatus(now))
        report = _report(facts, database, name, status, uptime, now)
        yield replace(report, is_left_out=bool(fault))


def _report(facts: Facts, database: str, node: str, status: BackupStatus, uptime: float, now: float) -> BackupReport:
    def since(moment: float | None) -> float:
        return max(0.0, now - moment) if moment else uptime

    counts = (supervisor.backup_delays.get(database) for supervisor in facts.supervisors.values())
    # The status only covers the time since this node has started, or has become the primary.
    delays = longest(counts).limited_by(status, now)
    behind = min(since(status.complete_at), uptime)  # the file may be older than this litefs_run
    failing_for = min(since(status.error_since), uptime)
    since_test = since(status.proved_at) if status.proved_at else 0.0  # a database can be much younger than its node
    is_copying = status.copying_since is not None and not status.error
    return BackupReport(
        database=database,
        node=node,
        behind=max(behind, delays.behind),
        copying_for=min(since(status.copying_since), uptime) if is_copying else 0.0,
        tested_at=datetime.fromtimestamp(status.proved_at, UTC) if status.proved_at else None,
        # A new primary learns of earlier tests when it has stored something.
        untested_for=0.0 if status.stored is None else max(since_test, delays.untested),
        error=status.error,
        failing_for=max(failing_for, delays.failing) if status.error else 0.0,
        needs_decision=status.needs_decision,
        has_unfinished_upload=is_recent_upload(status.unfinished_at),
    )


def backup_problems(reports: Iterable[BackupReport]) -> Iterator[Problem]:
    """Yield the problems, each for the first databases only: an outage of the storage can affect hundreds."""
    problems = list(_all_problems(reports))
    for rule in dict.fromkeys(problem.rule for problem in problems):
        same = [problem for problem in problems if problem.rule is rule]
        yield from same[:_MAX_NAMED]
        if rest := same[_MAX_NAMED:]:
            yield replace(rest[0], message=f"{len(same)} databases have this problem. litefs_status lists each backup.")


def problem_age(reports: Iterable[BackupReport]) -> float:
    """Return how long a late or failing backup has been a problem, in seconds."""
    durations = (max(report.delay, report.failing_for) for report in reports if not report.is_left_out)
    return max(0.0, max(durations, default=0.0) - _INTERRUPTION_TIMEOUT)


def _all_problems(reports: Iterable[BackupReport]) -> Iterator[Problem]:
    for report in reports:
        backup = f"The backup of {report.database}"
        reason, fix = explain(report.error)
        if report.is_left_out:
            message = f"The database {report.database!r} is in no backup: {report.error}."
            yield Rule.NOT_BACKED_UP.problem(message, report.node)
        elif report.needs_decision:
            yield Rule.BACKUP_FAILS.problem(f"{backup} on {report.node}: {report.error}")
        elif report.delay > _INTERRUPTION_TIMEOUT:
            why = f": {reason}" if report.error else ""
            message = f"{backup} is {formatted_duration(report.behind)} behind{why}. {fix}"
            yield Rule.BACKUP_FAILS.problem(message.strip())
        elif report.failing_for > _INTERRUPTION_TIMEOUT:
            yield Rule.BACKUP_FAILS.problem(f"{backup}: {reason}. {fix}".strip())
        if report.untested_for > _TEST_INTERVAL:
            days = formatted_duration(report.untested_for)
            yield Rule.BACKUP_UNTESTED.problem(f"{backup} has not been tested for {days}.")


def formatted_duration(seconds: float) -> str:
    """Return a duration in its largest unit, like "5 hours"."""
    for unit, name in ((86400, "day"), (3600, "hour"), (60, "minute")):
        if seconds >= unit:
            number = int(seconds // unit)
            return f"{number} {name}{'' if number == 1 else 's'}"
    return f"{seconds:.1f} s"
