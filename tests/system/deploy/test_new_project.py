"""A project of today, on machines whose Debian has an older Python."""

import json
import os
from pathlib import Path

import pytest
from uv import find_uv_bin

from litefs_django.deploy.packing import own_package
from tests.support.python_builds import VERSIONS
from tests.support.variants import exhaustive
from tests.system.deploy.conftest import start_services
from tests.system.deploy.machines import Machines, cached_wheels, run
from tests.system.deploy.project import DOMAIN, Project, request, visitors
from tests.system.deploy.saved_site import URLS

VERSIONS_VIEW = """
import django, platform
versions = [platform.python_version(), django.__version__]
urlpatterns.append(path("versions/", lambda _: JsonResponse(versions, safe=False)))
"""


def uv(project: Project, *arguments: str | Path) -> str:
    """Run uv with this machine's indexes."""
    environment = {name: value for name, value in os.environ.items() if name != "VIRTUAL_ENV"}
    return run(find_uv_bin(), *arguments, cwd=project.path, env=environment | {"UV_PYTHON_DOWNLOADS": "never"})


def new_project(machines: Machines) -> Project:
    project = Project(machines)
    project.path.mkdir()
    own = machines.directory / own_package.WHEEL_NAME
    own.write_bytes(own_package.make_wheel())
    uv(project, "init", "--python=3.15", "--no-package")
    uv(project, "add", "django", own, "python-dotenv", "uv")  # that wheel does not require the last two
    project.python = str(project.path / ".venv/bin/python")
    project.create()
    (project.path / "requirements.txt").unlink()
    project.append(URLS, VERSIONS_VIEW)
    return project


@pytest.mark.parametrize(("debian", "more_debs"), [(12, ["gcc", "libc6-dev"])])
@pytest.mark.parametrize("numbers", [[1], exhaustive([1, 2, 3])], ids=["one", "three"])
def test_a_new_uv_project_and_a_change_of_python(machines: Machines, debian: int, numbers: list[int]) -> None:
    def versions() -> set[tuple[str, ...]]:
        return {tuple(json.loads(request(machines, number, "/versions/")[1])) for number in numbers}

    start_services(machines, cached_wheels("django", "gunicorn", debian=debian, python="3.15"))
    machines.set_hosts({DOMAIN: numbers})
    machines.preinstall()
    machines.builders = set(numbers)  # the lock file has only the hash of the source of PySyncObj
    machines.boot(*numbers)
    project = new_project(machines)
    django = project.manage("version").strip()
    assert int(django.split(".")[0]) >= 6
    output = project.deploy(DOMAIN, *(f"root@10.0.0.{number}" for number in numbers), "--no-copy-data", "--noinput")
    assert output.endswith("Healthy.\n")
    assert versions() == {(VERSIONS["3.15"], django)}
    assert machines.ssh(1, "cd /; sudo -u litefs-site find /srv/litefs-site/pythons -writable").stdout == ""

    with visitors(machines, *numbers) as visits:
        project.replace("pyproject.toml", ">=3.15", ">=3.14")
        uv(project, "python", "pin", "3.14")
        uv(project, "lock")
        assert f" instead of {VERSIONS['3.15']}+" in project.deploy()
        assert versions() == {(VERSIONS["3.14"], django)}
        assert project.deploy("rollback").endswith("Healthy.\n")
        assert versions() == {(VERSIONS["3.15"], django)}
    assert visits.failures == []
