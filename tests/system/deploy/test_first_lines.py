"""A site with tasks, files and a log, whose owner writes no line for them."""

import re
import shutil

import pytest

from tests.support.machine import wait_until
from tests.system.deploy.machines import Machines, cached_wheels
from tests.system.deploy.project import DOMAIN, Project
from tests.system.deploy.test_upgrade import as_site

SETTINGS = """
INSTALLED_APPS += ["huey.contrib.djhuey"]
HUEY = {"huey_class": "huey.SqliteHuey", "filename": BASE_DIR / "huey.db", "immediate": False}
EXPORTS = BASE_DIR / "exports"
LOGGING = {"version": 1, "disable_existing_loggers": False, "loggers": {"guestbook": {"handlers": ["file"]}}}
LOGGING["handlers"] = {"file": {"class": "logging.FileHandler", "filename": BASE_DIR / "logs/site.log", "delay": True}}
CRONJOBS = [("* * * * *", "guestbook.tasks.export", ["scheduled"])]
"""
TASKS = """
import logging
from django.conf import settings
from huey.contrib.djhuey import task

@task()
def export(name):
    logging.getLogger("guestbook").warning(name)
    (settings.EXPORTS / name).touch()
"""


@pytest.mark.exhaustive
def test_one_command_deploys_it(project: Project, machines: Machines, debian: int) -> None:
    shutil.copytree(cached_wheels("huey", debian=debian), machines.wheels, dirs_exist_ok=True)
    machines.preinstall()
    machines.boot(1)
    machines.set_hosts({DOMAIN: [1]})
    project.append("mysite/settings.py", SETTINGS)
    project.write("guestbook/tasks.py", TASKS)
    project.append("requirements.txt", "huey")
    project.append(".gitignore", "huey.db*")

    first = project.deploy(DOMAIN, "root@10.0.0.1", "--no-copy-data", answers="y\n")
    assert first.endswith("Healthy.\n")
    key = as_site(machines, 1, "printf $SECRET_KEY")
    assert f"SECRET_KEY={key}\n" in (project.path / ".env.production").read_text()
    wait_until(lambda: as_site(machines, 1, "ls exports").split() == ["scheduled"], "the job has run", timeout=120)

    again = project.deploy()
    assert re.findall(r"runs release (\w+)", again) == re.findall(r"runs release (\w+)", first)
    assert "Restarting" not in again

    project.next_release()
    assert project.deploy().endswith("Healthy.\n")
    assert as_site(machines, 1, "ls exports").split() == ["scheduled"]
    assert "scheduled" in as_site(machines, 1, "cat logs/site.log")
