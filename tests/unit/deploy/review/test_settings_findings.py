"""Findings that need only the values of the settings, and what their lines do."""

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
from django.utils.module_loading import import_string

from litefs_django.conf.plain_values import as_plain
from litefs_django.deploy.common.configuration import parse_deploy_settings
from litefs_django.deploy.project.loading import LoadedSettings
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.review import app_checks, file_checks, job_checks, written_checks
from litefs_django.deploy.review.cron_times import as_calendar_events
from litefs_django.deploy.review.findings import Finding, causes_first
from litefs_django.deploy.review.fixes import check_needs, find_fixes
from litefs_django.deploy.review.registry import LoadedSite
from litefs_django.deploy.review.server_checks import check_local_servers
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

    def check_schedule(self) -> Iterable[Finding]:
        return job_checks.check_schedule(self.project)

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
    assert site.follow(site.check_schedule()) == ["W131"]
    assert list(site.check_schedule()) == []
    deploy = site.project.deploy
    assert list(app_checks.check_commands(LoadedSite(copy=tmp_path, deploy=deploy, file=""))) == []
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
    (finding,) = site.check_schedule()
    assert "shop.jobs.cleanup" in str(finding)
    assert site.follow([finding]) == ["W131"]
    assert not site.project.deploy.schedule
    site.values["LITEFS_DEPLOY"]["SCHEDULE"] = {"shell -c 'from shop.jobs import cleanup; cleanup(30)'": "daily"}
    assert list(site.check_schedule()) == []


def test_a_job_that_the_schedule_has(tmp_path: Path) -> None:
    jobs = [("@daily", "django.core.management.call_command", [name]) for name in ("clearsessions", "report")]
    site = Site(tmp_path, CRONJOBS=jobs, CRON_CLASSES=["shop.cron.Job"], INSTALLED_APPS=["django_cron"])
    site.values["LITEFS_DEPLOY"]["SCHEDULE"] = {"clearsessions": "weekly"}
    site.follow(site.check_schedule())
    own, report, classes = site.project.deploy.schedule
    assert (own, "report" in report, classes) == ("clearsessions", True, "runcrons --silent")
    assert list(site.check_schedule()) == []


def test_queued_mail(tmp_path: Path) -> None:
    site = Site(tmp_path, INSTALLED_APPS=["post_office"])
    assert site.follow(site.check_schedule()) == ["W131"]
    assert site.project.deploy.schedule == {"send_queued_mail": "minutely"}
    assert list(site.check_schedule()) == []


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


@pytest.mark.parametrize(
    ("huey", "code"),
    [
        ({"huey_class": "huey.SqliteHuey"}, "E112"),
        ({"huey_class": "huey.SqliteHuey", "filename": "{}/queue/tasks.db"}, "E112"),
        ({"huey_class": "huey.FileHuey", "path": "{}/queue"}, "E112"),
        ({"url": "redis://localhost:6379/1"}, "E119"),
        (None, "E119"),
    ],
)
def test_a_queue_moves_into_the_database(tmp_path: Path, huey: dict[str, str] | None, code: str) -> None:
    (tmp_path / "huey.db").touch()  # Huey creates it at import
    site = Site(tmp_path, INSTALLED_APPS=["huey.contrib.djhuey"])
    site.values["LITEFS_DEPLOY"]["WORKERS"] = ["python manage.py run_huey"]
    if huey:
        site.values["HUEY"] = {key: value.format(tmp_path) for key, value in huey.items()}
    assert site.follow(find_fixes(site.project, {})) == [code]
    assert check_needs(site.project, {}) == []
    options = site.values["HUEY"]
    assert import_string(options.pop("huey_class")) is DatabaseHuey
    DatabaseHuey("site", **options)  # it accepts the keys of the other class


@pytest.mark.parametrize(("name", "is_written"), [("huey.SqliteHuey", True), ("huey.RedisHuey", False)])
def test_an_old_huey_needs_only_its_upgrade(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, is_written: bool
) -> None:
    """litefs_local still runs an old Huey that has Redis on this computer."""
    monkeypatch.setattr("litefs_django.deploy.review.written_checks.version", lambda package: "3.3.2")
    (finding,) = check_needs(Site(tmp_path, HUEY={"huey_class": name}).project, {})
    assert "Install huey>=3.5.5" in finding.hint
    assert bool(finding.fix) == is_written


def test_an_instance_of_huey(tmp_path: Path) -> None:
    site = Site(tmp_path, HUEY="<SqliteHuey>")  # as `as_plain` shows it
    assert find_fixes(site.project, {}) == []
    assert site.follow(check_needs(site.project, {})) == ["E112"]
    assert check_needs(site.project, {}) == []


def test_a_queue_on_another_machine_stays(tmp_path: Path) -> None:
    assert check_needs(Site(tmp_path, HUEY={"connection": {"host": "10.0.0.9"}}).project, {}) == []


def test_relative_paths_of_an_index_and_a_cache(tmp_path: Path) -> None:
    for name in ("index/_MAIN_1.toc", "cache/a.djcache"):  # git does not ignore them
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).touch()
    caches = {
        "default": {"BACKEND": "django.core.cache.backends.filebased.FileBasedCache", "LOCATION": "cache"},
        "other": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "table"},
    }
    site = Site(tmp_path, CACHES=caches, HAYSTACK_CONNECTIONS={"default": {"PATH": "index"}})
    site.follow(find_fixes(site.project, {}))
    assert (site.project.deploy.shared_directories, site.project.deploy.directories) == (["index"], ["cache"])
    assert check_needs(site.project, {}) == []


def test_an_index_outside_of_the_project(tmp_path: Path) -> None:
    site = Site(tmp_path, HAYSTACK_CONNECTIONS={"default": {"PATH": "/var/lib/index"}})
    assert [finding.code for finding in written_checks.check_foreign(site.project, {})] == ["E124"]


def test_the_listed_directories_do_not_overlap(tmp_path: Path) -> None:
    data = tmp_path / "data"
    values = {"DATA_DIR": data, "LOG_DIR": data / "logs", "EXPORTS": data / "exports", "OLD": data / "exports/old"}
    site = Site(tmp_path, "abc", **values, LOGGING={"handlers": {"file": {"filename": data / "site.log"}}})
    site.follow(find_fixes(site.project, {}))
    deploy = site.project.deploy
    assert (deploy.shared_directories, sorted(deploy.directories)) == (["data/exports"], ["data/logs", "logs"])
    assert check_needs(site.project, {}) == []


@pytest.mark.parametrize("name", ["jobs.db", "var/jobs.db"])
@pytest.mark.parametrize(("machines", "remaining"), [("a", []), ("abc", ["E112", "E119"])])
def test_no_line_gives_each_machine_its_own_data(
    tmp_path: Path, name: str, machines: str, remaining: list[str]
) -> None:
    def findings() -> list[Finding]:
        return [*written_checks.check_written(site.project, {}), *check_local_servers(site.project)]

    (tmp_path / "manage.py").touch()
    site = Site(tmp_path, machines, JOBS=tmp_path / name, CELERY_BROKER_URL="redis://localhost")
    assert site.follow(findings()) == ["E112", "E119"]
    assert site.follow(findings()) == remaining
    assert bool(site.project.deploy.directories or site.project.deploy.packages) == (not remaining)


@pytest.mark.parametrize(
    ("name", "codes"), [("CELERY_BROKER_URL", ["E119"]), ("CACHES", ["E119"]), ("CHANNEL_LAYERS", [])]
)
def test_a_server_on_each_machine(tmp_path: Path, name: str, codes: list[str]) -> None:
    site = Site(tmp_path, "abc", **{name: {"default": {"LOCATION": "redis://localhost"}}})
    site.values["LITEFS_DEPLOY"]["PACKAGES"] = ["redis-server"]
    assert [found.code for found in check_local_servers(site.project)] == codes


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
    (finding,) = written_checks.check_written(site.project, {})
    assert f'"{key}"' in finding.lines[0]


def test_a_deployed_site_keeps_its_directory_of_logos(tmp_path: Path) -> None:
    site = Site(tmp_path, LOGO_DIR=tmp_path / "logos")
    site.values["LITEFS_DEPLOY"]["DIRECTORIES"] = ["logos"]
    file_checks.check_directories(site.project)
    assert list(written_checks.check_written(site.project, {})) == []
    assert (site.project.kept, site.project.shared) == ([tmp_path / "logos"], {})


@pytest.mark.parametrize("name", ["CONTEST_DIR", "INVITE_PDF_DIR", "TESTIMONIAL_ROOT", "COMPRESSED_UPLOADS"])
def test_a_part_of_a_word_hides_no_written_directory(tmp_path: Path, name: str) -> None:
    site = Site(tmp_path, **{name: str(tmp_path / "files")})
    (finding,) = written_checks.check_written(site.project, {})
    assert finding.code == "E112"


def test_the_directories_of_tools_are_not_written(tmp_path: Path) -> None:
    names = ["TEST_OUTPUT_DIR", "PYTEST_DIR", "DJANGO_VITE", "COMPRESS_ROOT", "LIBSASS_PATH", "COLLECTSTATIC_DIR"]
    site = Site(tmp_path, **dict.fromkeys(names, str(tmp_path / "files")))
    assert site.project.written_paths == {}


@pytest.mark.parametrize(
    ("name", "moved"),
    [
        ("/var/log/shop.log", "logs/shop.log"),
        ("shop.log", "logs/shop.log"),
        ("var/shop.log", "var/shop.log"),
        ("/dev/stdout", "/dev/stdout"),
    ],
)
def test_a_log_gets_a_directory(tmp_path: Path, name: str, moved: str) -> None:
    (tmp_path / "var").mkdir()
    for existing in ("manage.py", "shop.log", "var/shop.log"):
        (tmp_path / existing).touch()
    site = Site(tmp_path, LOGGING={"handlers": {"file": {"filename": name}, "console": {}}})
    site.follow(find_fixes(site.project, {}))
    assert site.values["LOGGING"]["handlers"]["file"]["filename"] == moved
    assert site.project.deploy.directories == ([] if moved.startswith("/") else [moved.partition("/")[0]])
    assert check_needs(site.project, {}) == []


def test_causes_come_first() -> None:
    findings = [Finding(code, "", "") for code in ("W107", "E112", "E114", "E101")]
    assert [each.code for each in causes_first(findings)] == ["E114", "E101", "E112", "W107"]
