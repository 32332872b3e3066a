"""A migration that changes real files is not tried, and runs once."""

import pytest

from tests.system.deploy.machines import Machines
from tests.system.deploy.project import DOMAIN, Project
from tests.system.deploy.saved_site import MODELS

SETTINGS = """
if "LITEFS_DEPLOYED" in os.environ:
    os.makedirs("/var/lib/litefs-site/logs", exist_ok=True)
    handler = {"class": "logging.FileHandler", "filename": "/var/lib/litefs-site/logs/site.log"}
    LOGGING = {"version": 1, "handlers": {"file": handler}, "root": {"handlers": ["file"]}}
LITEFS_DEPLOY["DIRECTORIES"] += ["data"]
"""
OPERATION = """
import ctypes
def count(*arguments):
    ctypes.CDLL(None).system(b"echo C >> data/runs")
    with open("data/runs", "a") as file:
        file.write("Python")
Migration.operations.append(migrations.RunPython(count, count))
"""


@pytest.mark.exhaustive
def test_a_migration_that_writes_a_file(project: Project, machines: Machines) -> None:
    machines.preinstall()
    machines.boot(1)
    machines.set_hosts({DOMAIN: [1]})
    project.deploy(DOMAIN, "root@10.0.0.1", "--no-copy-data")
    project.append("litefs_settings.py", SETTINGS)
    project.append(MODELS, "    stars = models.IntegerField(null=True)")
    project.manage("makemigrations")
    output = project.deploy("--noinput")
    assert "s on the copy)" in output
    assert "not tried" not in output

    project.manage("makemigrations", "guestbook", "--empty", "--name=count")
    project.append("guestbook/migrations/0003_count.py", OPERATION)
    output = project.deploy("--noinput")
    runs = "/var/lib/litefs-site/directories/data/runs"
    assert f"guestbook.0003_count was not tried, because it changes {runs}." in output
    assert machines.run(1, f"cat {runs}").split() == ["C", "Python"]
