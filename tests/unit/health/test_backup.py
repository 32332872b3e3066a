"""Reports and problems of the backup. tests/cluster/backup/test_state.py uses real nodes."""

import time
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest

from litefs_django.backup.bucket import _reason
from litefs_django.backup.status_file import BackupStatus, StatusFile, read_json
from litefs_django.conf.parse import parse_settings
from litefs_django.health.backup import BackupReport, backup_problems, backup_reports, formatted_duration, problem_age
from litefs_django.health.facts import Facts
from litefs_django.health.storage_errors import explain
from litefs_django.health.supervisor_status import SupervisorStatus
from litefs_django.system.json_records import from_json
from tests.support.messages import NO_BUCKET
from tests.unit.configuring import TWO_NODES

DAY = 86400.0
HEALTHY = BackupReport(database="db", node="a", behind=0.8, tested_at=None, untested_for=3600.0)


def reports(run_path: Path, **answer: Any) -> list[BackupReport]:
    """Return what node a learns from the answer of a supervisor."""
    settings = parse_settings({**TWO_NODES, "RUN_PATH": run_path, "BACKUP": "s3://site/x"}, {"default": "db"})
    status = from_json(SupervisorStatus, {"role": "primary", "uptime": 1000.0, **answer})
    return list(backup_reports(Facts(settings, supervisors={status.node: status})))


def test_report_of_another_node(tmp_path: Path) -> None:
    now = time.time()
    status = BackupStatus(now - 5, 7, now - 7200, "Reason.", now - 30)
    (report,) = reports(tmp_path, node="b", backup={"db": asdict(status)})
    assert (report.database, report.node, report.error) == ("db", "b", "Reason.")
    assert report.tested_at is not None
    assert report.tested_at.timestamp() == pytest.approx(now - 7200)
    assert (report.behind, report.untested_for, report.failing_for) == pytest.approx((5, 7200, 30), abs=1)


@pytest.mark.parametrize("offset", [-3600, 3600])
def test_ages_do_not_depend_on_this_clock(tmp_path: Path, offset: int) -> None:
    now = time.time() + offset
    (report,) = reports(tmp_path, node="b", time=now, backup={"db": asdict(BackupStatus(now - 90, 7))})
    assert report.behind == pytest.approx(90)


def test_report_of_this_node(tmp_path: Path) -> None:
    file = StatusFile(tmp_path)
    file.set("db", BackupStatus(time.time() - 5, 7))
    file.write()
    (report,) = reports(tmp_path, node="a", backup=read_json(tmp_path))
    assert report.behind == pytest.approx(5, abs=1)
    (report,) = reports(tmp_path, node="a", backup=read_json(tmp_path), uptime=2.0)
    assert report.behind == 2  # the file is older than this litefs_run


@pytest.mark.parametrize(
    ("attempt", "error", "age"),
    [(995, "", None), (995, "Reason.", 940), (100, "", 840), (None, "", 940)],
    ids=["running", "failing", "restarted", "not begun"],
)
def test_the_first_copy_may_take_long(tmp_path: Path, attempt: int | None, error: str, age: int | None) -> None:
    now = time.time()
    status = BackupStatus(error=error, copying_since=None if attempt is None else now - attempt)
    (report,) = reports(tmp_path, node="a", time=now, backup={"db": asdict(status)})
    assert report.behind == 1000
    assert len(list(backup_problems([report]))) == (age is not None)
    assert problem_age([report]) == pytest.approx(age or 0)


@pytest.mark.parametrize(("counted", "problems"), [(5.0, []), (9 * DAY, ["backup-untested"])])
def test_a_new_backup_on_an_old_node_is_not_overdue(tmp_path: Path, counted: float, problems: list[str]) -> None:
    backup = {"db": asdict(BackupStatus(time.time(), 7))}
    found = reports(tmp_path, node="a", uptime=30 * DAY, backup=backup, backup_delays={"db": {"untested": counted}})
    assert [problem.id for problem in backup_problems(found)] == problems


def test_added_databases(tmp_path: Path) -> None:
    """Also one that the backup process has not found yet, and one that it cannot store; but none that was deleted."""
    positions = dict.fromkeys(["db", "acme", "new", ".hidden"], f"{7:016x}/{2**63 + 1:x}")
    positions["gone"] = f"{7:016x}/{2**63:x}"
    file = StatusFile(tmp_path)
    for name, age in {"db": 0, "acme": 100, "gone": 100}.items():
        file.set(name, BackupStatus(time.time() - age, 7))
    file.write()
    found = reports(tmp_path, node="a", backup=read_json(tmp_path), positions=positions)
    assert [report.database for report in found] == ["db", ".hidden", "acme", "new"]
    hidden, acme = backup_problems(found)
    assert (hidden.id, acme.id) == ("not-backed-up", "backup-fails")
    assert hidden.message.startswith("The database '.hidden' is in no backup: its name begins with '.'")
    status = SupervisorStatus(role="primary", backup={}, positions=positions, uptime=1000)
    assert not list(backup_reports(Facts(parse_settings(TWO_NODES, {"default": "db"}), supervisors={"a": status})))


def test_many_databases_with_one_problem() -> None:
    problems = list(backup_problems(replace(HEALTHY, database=str(number), behind=61) for number in range(300)))
    assert len(problems) == 4
    assert problems[-1].message.startswith("300 databases have this problem.")


def test_process_that_cannot_start(tmp_path: Path) -> None:
    (report,) = reports(tmp_path, node="a", backup=read_json(tmp_path))
    assert (report.behind, report.untested_for) == (1000, 0)


@pytest.mark.parametrize("answer", [{"node": "b"}, {"node": "a", "role": "replica"}, {"role": None, "error": "x"}])
def test_unknown_state(tmp_path: Path, answer: dict[str, Any]) -> None:
    """The primary has an older release, is another node, or does not answer."""
    assert reports(tmp_path, **answer) == []


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, None),
        ({"error": "Reason.", "failing_for": 30.0, "behind": 30.0}, None),
        ({"error": "Reason.", "failing_for": 300.0, "behind": 301.0}, "The backup of db is 5 minutes behind: Reason."),
        ({"error": "NoSuchBucket", "behind": 61.0}, f"The backup of db is 1 minute behind: {NO_BUCKET}. "),
        ({"behind": 61.0}, "The backup of db is 1 minute behind."),
        (
            {"error": "The test restore failed: x.", "failing_for": 61.0},
            "The backup of db: The test restore failed: x.",
        ),
        ({"untested_for": 9 * DAY}, "The backup of db has not been tested for 9 days."),
    ],
)
def test_problems(changes: dict[str, Any], expected: str | None) -> None:
    problems = list(backup_problems([replace(HEALTHY, **changes)]))
    assert len(problems) == (expected is not None)
    for problem in problems:
        assert problem.message.startswith(str(expected))
        assert "manage.py litefs_" in problem.hint


@pytest.mark.parametrize(
    ("seconds", "expected"), [(0.84, "0.8 s"), (60, "1 minute"), (7199, "1 hour"), (18000, "5 hours"), (DAY, "1 day")]
)
def test_duration(seconds: float, expected: str) -> None:
    assert formatted_duration(seconds) == expected


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        ("PUT http://169.254.169.254/latest/api/token: error sending request", "there are no credentials"),
        ("<Code>ExpiredToken</Code>", "the credentials have expired"),
        ("db:  <a>\n<b>.\n\nDebug source:\nmore", "db: <a> <b>"),
        (600 * "x", f"{500 * 'x'}"),
    ],
)
def test_errors_that_no_local_server_shows(error: str, expected: str) -> None:
    """tests/cluster/backup/test_checkup.py provokes the others."""
    assert explain(error)[0] == expected


def test_missing_credentials_in_a_stored_error() -> None:
    """The text imitates obstore's, because the real error needs a request to a cloud's metadata service."""
    raw = (
        "Generic S3 error: Error performing PUT http://169.254.169.254/latest/api/token in 1.2s, after 2 retries, "
        "max_retries: 2, retry_timeout: 5s  - HTTP error: error sending request"
    )
    assert explain(_reason(raw)).reason == "there are no credentials"
