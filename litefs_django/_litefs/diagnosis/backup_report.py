"""The state of the backup, as the primary reports it, and its problems."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from litefs_django._litefs.backup.status_file import BackupStatus, is_recent_upload, parse, read_json
from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.diagnosis.results import Problem
from litefs_django._litefs.diagnosis.storage_errors import explain

_PATIENCE = 60.0  # seconds until an interruption is a problem
_TEST_INTERVAL = 8 * 86400.0  # seconds; the largest databases are tested each week


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupReport:
    """State of one database's backup, which `node` writes.

    - `behind`: seconds since the backup last had all transactions
    - `tested_at`: when it was last restored as a test; None if it never was
    - `untested_for`: seconds since then, or since litefs_run started
    - `error`: why transactions cannot be stored, or the last test failed; otherwise ""
    - `failing_for`: seconds since the errors began
    - `needs_decision`: True if the error lasts until an admin acts
    - `has_unfinished_upload`: True if one was cut off in the last days, so that its parts may be billed
    """

    database: str
    node: str
    behind: float
    tested_at: datetime | None
    untested_for: float
    error: str = ""
    failing_for: float = 0.0
    needs_decision: bool = False
    has_unfinished_upload: bool = False


def backup_reports(settings: LiteFSSettings, supervisor: Mapping[str, Any]) -> Iterator[BackupReport]:
    """Yield a report for each database if there is a backup and `supervisor`, an answer to "status", is the primary's.

    Without Raft, only the primary knows the state of the backup.
    """
    if settings.backup is None or supervisor.get("role") != "primary":
        return
    content = supervisor.get("backup")
    if supervisor["node"] == settings.cluster.this_name:
        content = read_json(settings.run_path)
    if content is not None:  # None from an older release
        statuses = parse(content)
        for database in settings.databases:
            # Without a status, the backup process has not been able to start.
            status = statuses.get(database.name, BackupStatus())
            yield _report(database.name, supervisor["node"], status, supervisor["uptime"])


def _report(database: str, node: str, status: BackupStatus, uptime: float) -> BackupReport:
    def since(moment: float | None) -> float:
        return max(0.0, time.time() - moment) if moment else uptime

    return BackupReport(
        database=database,
        node=node,
        behind=min(since(status.complete_at), uptime),  # the file may be older than this litefs_run
        tested_at=datetime.fromtimestamp(status.proved_at, UTC) if status.proved_at else None,
        # A new primary learns of earlier tests when it has stored something.
        untested_for=0.0 if status.stored is None else since(status.proved_at),
        error=status.error,
        failing_for=since(status.error_since) if status.error else 0.0,
        needs_decision=status.needs_decision,
        has_unfinished_upload=is_recent_upload(status.unfinished_at),
    )


def backup_problems(reports: Iterable[BackupReport]) -> Iterator[Problem]:
    for report in reports:
        log = f"The log of litefs_run on {report.node} contains the details."
        reason, fix = explain(report.error)
        if report.needs_decision:
            yield Problem(f"The backup of {report.database} on {report.node}: {report.error}")
        elif report.behind > _PATIENCE:
            message = f"The backup of {report.database} is {formatted_duration(report.behind)} behind"
            if fix:
                check = f"To test the storage, run `manage.py litefs_check` on {report.node}."
                yield Problem(f"{message}: {reason}. {fix} {check}")
            elif report.error:
                yield Problem(f"{message}: {reason}. {log}")
            else:
                yield Problem(f"{message}. This is normal for the first copy of a large database. {log}")
        elif report.failing_for > _PATIENCE:
            yield Problem(f"The backup of {report.database}: {reason}. {fix or log}")
        if report.untested_for > _TEST_INTERVAL:
            days = formatted_duration(report.untested_for)
            yield Problem(f"The backup of {report.database} has not been tested for {days}. {log}")


def formatted_duration(seconds: float) -> str:
    """Return a duration in its largest unit, like "5 hours"."""
    for unit, name in ((86400, "day"), (3600, "hour"), (60, "minute")):
        if seconds >= unit:
            number = int(seconds // unit)
            return f"{number} {name}{'' if number == 1 else 's'}"
    return f"{seconds:.1f} s"
