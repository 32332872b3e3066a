"""Findings that need only the values of the settings, and what their lines do."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from collections.abc import Iterable
from copy import deepcopy
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from django.core.management import call_command

from litefs_django._litefs.config.plain_values import as_plain
from litefs_django.deploy.common.configuration import parse_deploy_settings
from litefs_django.deploy.project.loading import LoadedSettings
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.review import app_checks, file_checks, job_checks
from litefs_django.deploy.review.cron_times import as_calendar_events
from litefs_django.deploy.review.findings import Finding, causes_first
from litefs_django.deploy.review.settings_checks import SettingsChecks, check_local_servers
from litefs_django.huey import DatabaseHuey

calls: list[object] = []


def job(*args: object, **kwargs: object) -> None:
    calls.append((args, kwargs))


class Site:
    def __init__(self, directory: Path, machines: str = "abc", **values: Any) -> None:
        subprocess.run(["git", "init", "--quiet", "--template=", directory], check=True)
        self.directory = directory
        deploy = {"DOMAINS": ["site.test"], "MACHINES": {name: name for name in machines}}
        self.values: dict[str, Any] = deepcopy(values) | {"LITEFS_DEPLOY": deploy}

    @property
    def project(self) -> Project:
        values = as_plain(self.values)
        loaded = LoadedSettings(
            values=values, base={}, variables=[], unset=[], files=[], with_debug=[], error="", stand_ins={}
        )
        deploy = parse_deploy_settings(values["LITEFS_DEPLOY"])
        path = self.directory
        return Project(directory=path, root=path, deployment="", file="", deploy=deploy, loaded=loaded)

    @property
    def checks(self) -> SettingsChecks:
        project = self.project
        return SettingsChecks(project, project.loaded, self.directory, {})

    def check_workers(self) -> Iterable[Finding]:
        project = self.project
        return job_checks.check_workers(project, project.loaded)

    def follow(self, findings: Iterable[Finding]) -> list[str]:
        """Run the lines of the findings, and return their ids."""
        findings = list(findings)
        exec("\n".join(line for finding in findings for line in finding.lines), {}, self.values)
        return [finding.code for finding in findings]


def test_the_lines_run_the_jobs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    name = f"{__name__}.job"
    jobs = [
        ("*/5 * * * *", name),
        ("@daily", name, ">> /tmp/job.log"),
        ("0 4 * * 1", name, ["it's", '"$a" \\ 100%'], {"dry-run": None}),
        ("0 5 * * *", "django.core.management.call_command", ["check"], {"tags": ["models"]}),
    ]
    site = Site(tmp_path, CRONJOBS=jobs, ANY_NAME={"a": {"call": name, "when": "0 6 * * *", "args": [1]}})
    assert site.follow(site.check_workers()) == ["W131"]
    assert list(site.check_workers()) == []
    deploy = site.project.deploy
    assert "E103" not in [each.code for each in app_checks.check_schedule(deploy, "")]
    times = ["*-*-* *:00/5", "*-*-* 00:00", "Mon *-*-* 04:00", "*-*-* 05:00", "*-*-* 06:00"]
    assert list(deploy.schedule.values()) == times
    calls.clear()
    for command in deploy.schedule:
        call_command(*shlex.split(command))
    assert calls == [((), {}), ((), {}), (("it's", '"$a" \\ 100%'), {"dry-run": None}), ((1,), {})]
    assert "System check identified no issues" in capsys.readouterr().out


@pytest.mark.parametrize("arguments", [[timedelta(days=30)], {"ages": [timedelta(days=30)]}])
def test_no_code_for_a_job_with_an_object(tmp_path: Path, arguments: object) -> None:
    site = Site(tmp_path, CRONJOBS=[("@daily", "shop.jobs.cleanup", arguments)])
    (finding,) = site.check_workers()
    assert "shop.jobs.cleanup" in str(finding)
    assert site.follow([finding]) == ["W131"]
    assert not site.project.deploy.schedule
    site.values["LITEFS_DEPLOY"]["SCHEDULE"] = {"shell -c 'from shop.jobs import cleanup; cleanup(30)'": "daily"}
    assert list(site.check_workers()) == []


def test_a_job_that_the_schedule_has(tmp_path: Path) -> None:
    jobs = [("@daily", "django.core.management.call_command", [name]) for name in ("clearsessions", "report")]
    site = Site(tmp_path, CRONJOBS=jobs, CRON_CLASSES=["shop.cron.Job"], INSTALLED_APPS=["django_cron"])
    site.values["LITEFS_DEPLOY"]["SCHEDULE"] = {"clearsessions": "weekly"}
    site.follow(site.check_workers())
    own, report, classes = site.project.deploy.schedule
    assert (own, "report" in report, classes) == ("clearsessions", True, "runcrons --silent")
    assert list(site.check_workers()) == []


@pytest.mark.parametrize(
    ("workers", "codes"), [([], ["W107", "W131"]), (["work"], ["W131"]), (["celery worker --beat"], [])]
)
def test_the_lines_for_celery(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, workers: list[str], codes: list[str]
) -> None:
    (tmp_path / "config").mkdir()
    (tmp_path / "config/celery_app.py").write_text("app = Celery('shop')")
    site = Site(tmp_path, CELERY={"beat_schedule": {"report": {"task": "shop.tasks.report", "schedule": object()}}})
    site.values["LITEFS_DEPLOY"]["WORKERS"] = list(workers)
    monkeypatch.setattr("litefs_django.deploy.review.job_checks.find_spec", lambda name: None)
    assert list(site.check_workers()) == []
    monkeypatch.setattr("litefs_django.deploy.review.job_checks.find_spec", lambda name: name)
    assert site.follow(site.check_workers()) == codes
    added = {" ".join(each.split()[:3]) for each in site.project.deploy.workers if each not in workers}
    assert added == {f"celery --app=config.celery_app {word}" for word in ("worker", "beat") if codes}
    assert list(site.check_workers()) == []


def test_a_heartbeat_is_not_beat(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("litefs_django.deploy.review.job_checks.find_spec", lambda name: name)
    site = Site(tmp_path, CELERY_BEAT_SCHEDULE={"report": {"task": "shop.tasks.report", "schedule": 60}})
    site.values["LITEFS_DEPLOY"]["WORKERS"] = ["celery -A shop worker --without-heartbeat"]
    assert site.follow(site.check_workers()) == ["W131"]
    assert list(site.check_workers()) == []


TIMES = {
    "* * * * *": ["*-*-* *:*"],
    "5,35 8-18/5 * * *": ["*-*-* 08,13,18:05,35"],
    "*/60 */6 */2 JAN-mar *": ["*-01,02,03-01/2 00/6:00"],
    "0 0 * * fri-sun": ["Sun,Fri,Sat *-*-* 00:00"],
    "0 0 * * 7": ["Sun *-*-* 00:00"],
    "0 0 1 * 1": ["*-*-01 00:00", "Mon *-*-* 00:00"],
    "@monthly": ["*-*-01 00:00"],
}


def test_times() -> None:
    assert {text: as_calendar_events(text) for text in TIMES} == TIMES
    for text in ("", "@reboot", "five words are not enough", "60 * * * *", "*/0 * * * *", "5-1 * * * *", "* * * * * *"):
        assert as_calendar_events(text) == []


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
def test_systemd_accepts_the_times() -> None:
    events = [event for each in TIMES.values() for event in each]
    subprocess.run(["systemd-analyze", "calendar", "--", *events], check=True, capture_output=True)


@pytest.mark.parametrize("machines", ["a", "abc"])
def test_a_queue_in_a_file_moves_into_the_database(tmp_path: Path, machines: str) -> None:
    site = Site(tmp_path, machines, HUEY={"huey_class": "huey.SqliteHuey", "filename": tmp_path / "queue/tasks.db"})
    assert site.follow(file_checks.check_written(site.project, {})) == ["E112"]
    assert site.values["HUEY"] == {"huey_class": f"{DatabaseHuey.__module__}.DatabaseHuey"}
    assert list(file_checks.check_written(site.project, {})) == []


@pytest.mark.parametrize("name", ["jobs.db", "var/jobs.db"])
@pytest.mark.parametrize(("machines", "remaining"), [("a", []), ("abc", ["E112", "E119"])])
def test_no_line_gives_each_machine_its_own_data(
    tmp_path: Path, name: str, machines: str, remaining: list[str]
) -> None:
    def findings() -> list[Finding]:
        return [*file_checks.check_written(site.project, {}), *check_local_servers(site.project, site.project.loaded)]

    (tmp_path / "manage.py").touch()
    site = Site(tmp_path, machines, JOBS=tmp_path / name, CELERY_BROKER_URL="redis://localhost")
    assert site.follow(findings()) == ["E112", "E119"]
    assert site.follow(findings()) == remaining
    assert bool(site.project.deploy.directories or site.project.deploy.packages) == (not remaining)


@pytest.mark.parametrize(
    ("name", "key"),
    [
        ("LOGO_DIR", "SHARED_DIRECTORIES"),
        ("LOGBOOK_ROOT", "SHARED_DIRECTORIES"),
        ("LOG_DIR", "DIRECTORIES"),
        ("LOGS_ROOT", "DIRECTORIES"),
        ("LOGDIR", "DIRECTORIES"),
    ],
)
def test_only_logs_stay_on_each_machine(tmp_path: Path, name: str, key: str) -> None:
    site = Site(tmp_path, **{name: str(tmp_path / "files")})
    (finding,) = file_checks.check_written(site.project, {})
    assert f'"{key}"' in finding.lines[0]


def test_a_deployed_site_keeps_its_directory_of_logos(tmp_path: Path) -> None:
    site = Site(tmp_path, LOGO_DIR=tmp_path / "logos")
    site.values["LITEFS_DEPLOY"]["DIRECTORIES"] = ["logos"]
    file_checks.check_directories(site.project)
    assert list(file_checks.check_written(site.project, {})) == []
    assert (site.project.kept, site.project.shared) == ([tmp_path / "logos"], {})


@pytest.mark.parametrize("name", ["CONTEST_DIR", "INVITE_PDF_DIR", "TESTIMONIAL_ROOT", "COMPRESSED_UPLOADS"])
def test_a_part_of_a_word_hides_no_written_directory(tmp_path: Path, name: str) -> None:
    site = Site(tmp_path, **{name: str(tmp_path / "files")})
    (finding,) = file_checks.check_written(site.project, {})
    assert finding.code == "E112"


def test_the_directories_of_tools_are_not_written(tmp_path: Path) -> None:
    names = ["TEST_OUTPUT_DIR", "PYTEST_DIR", "DJANGO_VITE", "COMPRESS_ROOT", "LIBSASS_PATH", "COLLECTSTATIC_DIR"]
    site = Site(tmp_path, **dict.fromkeys(names, str(tmp_path / "files")))
    assert site.project.written_paths == {}


def test_urls_for_development(tmp_path: Path) -> None:
    url = "http://localhost:5173"
    site = Site(tmp_path, VITE={"dev_server_url": url}, ASSETS_DEV_URL=url, DEVICE_URL=url)
    (finding,) = site.checks._check_local_urls()
    assert finding.message.startswith("DEVICE_URL: ")


def test_logs_outside_of_the_project(tmp_path: Path) -> None:
    files = {"a": "/var/log/shop.log", "b": tmp_path / "shop.log", "c": "shop.log", "d": "/dev/stdout", "e": None}
    site = Site(tmp_path, LOGGING={"handlers": {name: {"filename": file, "level": 9} for name, file in files.items()}})
    assert site.follow(site.checks._check_log_files()) == ["E130"]
    assert site.values["LOGGING"]["handlers"]["a"] == {"class": "logging.StreamHandler", "level": 9}


@pytest.mark.parametrize(("other", "codes"), [("E111", ["E111", "E112"]), ("E120", ["E112", "E120", "E126"])])
def test_only_a_cause_hides_its_effects(other: str, codes: list[str]) -> None:
    findings = [Finding(code, "", "") for code in ("E126", "E112", other)]
    assert [each.code for each in causes_first(findings)] == codes
