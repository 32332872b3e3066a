"""The workers that a site's settings need."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from litefs_django.deploy.review.queue_checks import check_beat_file, check_workers, missing_commands
from tests.unit.deploy.review.test_settings_findings import Site

HUEY = "huey.contrib.djhuey"
IN_DATABASE = {"BACKEND": "django_tasks_db.DatabaseBackend"}
# Celery is no dependency of the tests, so this stands for the two names that the check uses.
CELERY = """
from types import SimpleNamespace
class Celery:
    def __init__(self, **schedule):
        self.conf = SimpleNamespace(broker_url=None, beat_schedule=schedule)
"""


@pytest.mark.parametrize(
    ("app", "values", "commands"),
    [
        (HUEY, {}, ["run_huey"]),
        (HUEY, {"HUEY": {"immediate": True}}, []),
        (
            "django_huey",
            {"DJANGO_HUEY": {"default": "a", "queues": {"a": {}, "a-b": {}}}},
            ["djangohuey --queue=a", "djangohuey --queue=a-b"],
        ),
        ("django_tasks_db", {"TASKS": {"default": IN_DATABASE}}, ["litefs_worker"]),
        ("django_tasks_db", {}, []),
        (
            "django_tasks_db",
            {"TASKS": {"default": IN_DATABASE | {"QUEUES": ["default", "mail"]}, "slow": IN_DATABASE}},
            ["litefs_worker '--queue-name=*'", "litefs_worker --backend=slow"],
        ),
        ("django_tasks.backends.database", {"TASKS": {"default": {"BACKEND": "a.DatabaseBackend"}}}, ["db_worker"]),
        ("django_q", {"Q_CLUSTER": {"orm": "default"}}, ["qcluster"]),
        ("django_q", {"Q_CLUSTER": {"sync": True}}, []),
        (
            "django_rq",
            {"RQ_QUEUES": {"high": {"HOST": "a"}, "low": {"HOST": "a"}, "far": {"HOST": "b"}, "now": {"ASYNC": False}}},
            ["rqworker high low --with-scheduler", "rqworker far --with-scheduler"],
        ),
        (
            "django_rq",
            {"RQ_QUEUES": {"default": {}}, "TASKS": {"default": {"BACKEND": "django_tasks_rq.RQBackend"}}},
            ["rqworker default --with-scheduler --job-class=django_tasks_rq.Job"],
        ),
        ("django_dramatiq", {}, ["rundramatiq"]),
        ("background_task.apps.BackgroundTasksAppConfig", {}, ["process_tasks"]),
        ("mailer", {"EMAIL_BACKEND": "mailer.backend.DbBackend"}, ["runmailer"]),
    ],
)
def test_the_worker_of_each_queue(tmp_path: Path, app: str, values: dict[str, Any], commands: list[str]) -> None:
    site = Site(tmp_path, INSTALLED_APPS=[app], **values)
    expected = [f"python manage.py {command}" for command in commands]
    assert missing_commands(site.project) == expected
    assert site.follow(check_workers(site.project)) == (["W107"] if commands else [])
    assert site.project.deploy.workers == expected
    assert missing_commands(site.project) == []


def test_one_worker_does_not_serve_another_queue(tmp_path: Path) -> None:
    site = Site(tmp_path, INSTALLED_APPS=[HUEY, "django_q"])
    site.values["LITEFS_DEPLOY"]["WORKERS"] = ["python manage.py run_huey --workers 4"]
    (finding,) = check_workers(site.project)
    assert finding.fix
    assert finding.fix.workers == ["python manage.py qcluster"]
    site.values["SILENCED_SYSTEM_CHECKS"] = [finding.id]
    assert missing_commands(site.project) == []


def test_a_script_may_start_the_worker(tmp_path: Path) -> None:
    site = Site(tmp_path, INSTALLED_APPS=[HUEY])
    site.values["LITEFS_DEPLOY"]["WORKERS"] = ["./work.sh"]
    (finding,) = check_workers(site.project)
    assert finding.fix is None
    assert "'./work.sh'" in finding.hint


def test_the_command_for_apscheduler(tmp_path: Path) -> None:
    (tmp_path / "shop/management/commands").mkdir(parents=True)
    (tmp_path / "shop/management/commands/run_scheduler.py").touch()
    project = Site(tmp_path, INSTALLED_APPS=["django_apscheduler"]).project
    vars(project)["app_directories"] = [tmp_path / "shop"]
    assert missing_commands(project) == ["python manage.py run_scheduler"]


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    for name, text in {"packages/celery.py": CELERY, "project/queued/__init__.py": ""}.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
        monkeypatch.syspath_prepend(tmp_path / Path(name).parts[0])
    yield tmp_path / "project"
    for name in ("celery", "queued", "queued.celery_app"):
        sys.modules.pop(name, None)


WORKER = "celery --app=queued.celery_app worker"
BEAT = "celery --app=queued.celery_app beat --scheduler=celery.beat:Scheduler"
ENTRY = {"CELERY_BEAT_SCHEDULE": {"report": {"task": "shop.tasks.report", "schedule": 60}}}


@pytest.mark.parametrize(
    ("arguments", "values", "workers", "commands"),
    [
        ("", {}, [], [WORKER]),
        ("", {"CELERY_TASK_ALWAYS_EAGER": True}, [], []),
        ("report={}", {}, [], [WORKER, BEAT]),
        ("", ENTRY, ["celery -A shop worker --without-heartbeat"], [BEAT]),
        ("", ENTRY, ["celery worker --beat"], []),
        (
            "",
            {"INSTALLED_APPS": ["django_celery_beat"]},
            [WORKER],
            ["celery --app=queued.celery_app beat --scheduler=django_celery_beat.schedulers:DatabaseScheduler"],
        ),
    ],
)
def test_the_lines_for_celery(
    project: Path, arguments: str, values: dict[str, Any], workers: list[str], commands: list[str]
) -> None:
    (project / "queued/celery_app.py").write_text(f"from celery import Celery\napp = Celery({arguments})")
    site = Site(project, **values)
    site.values["LITEFS_DEPLOY"]["WORKERS"] = list(workers)
    site.follow(check_workers(site.project))
    assert site.project.deploy.workers == [*workers, *commands]
    assert missing_commands(site.project) == []


@pytest.mark.parametrize(
    ("command", "values", "code", "is_refused"),
    [
        ("celery -A shop beat", {}, "", True),
        ("celery -A shop worker -B", ENTRY, "", True),
        ("celery -A shop worker --without-heartbeat", {}, "", False),
        (BEAT, {}, "", False),
        ("celery -A shop beat -s /var/tmp/times", {}, "", False),
        ("celery -A shop beat", {"CELERY_BEAT_SCHEDULER": "own"}, "", False),
        ("celery -A shop beat", {}, "app.conf.beat_scheduler = 'own'", False),
    ],
)
def test_the_file_of_celery_beat(
    project: Path, command: str, values: dict[str, Any], code: str, is_refused: bool
) -> None:
    (project / "queued/celery_app.py").write_text(f"from celery import Celery\napp = Celery()\n{code}")
    site = Site(project, **values)
    site.values["LITEFS_DEPLOY"]["WORKERS"] = [command]
    assert [found.code for found in check_beat_file(site.project)] == ["E112"] * is_refused


@pytest.mark.parametrize("values", [{}, {"CELERY_BROKER_URL": "redis://queue.test/"}])
def test_a_first_deploy_adds_no_celery_without_a_broker(project: Path, values: dict[str, str]) -> None:
    (project / "queued/celery_app.py").write_text("from celery import Celery\napp = Celery()")
    (finding,) = check_workers(Site(project, **values).project)
    assert bool(finding.fix) == bool(values)


def test_a_celery_app_that_is_not_found(project: Path) -> None:
    assert missing_commands(Site(project).project) == []
    (finding,) = check_workers(Site(project, CELERY_BROKER_URL="redis://queue.test/").project)
    assert finding.fix is None
    assert "--app=YOUR_APP worker" in finding.lines[0]
