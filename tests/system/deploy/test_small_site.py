"""A new uv project on one machine, whose Debian has an older Python. Its backup outlives that machine."""

import json
import os
import re
import shlex
from pathlib import Path

import pytest
from uv import find_uv_bin

from litefs_django.deploy.packing import own_package
from tests.support.python_builds import VERSIONS
from tests.system.deploy.conftest import start_services
from tests.system.deploy.guestbook import UPLOAD_VIEW, as_site, move_the_backup, passed_second, texts, texts_in, upload
from tests.system.deploy.machines import (
    Machines,
    cached_wheels,
    run,
)
from tests.system.deploy.project import DOMAIN, SETTINGS, URLS, Project, request, visitors
from tests.system.deploy.story import tell
from tests.unit.deploy.packing.test_commits import commit_all

VERSIONS_VIEW = """
import django, platform
versions = [platform.python_version(), django.__version__]
urlpatterns.append(path("versions/", lambda _: JsonResponse(versions, safe=False)))
"""


@pytest.mark.parametrize(("debian", "more_debs"), [(12, ["gcc", "libc6-dev"])], ids=["debian12"])
def test_small_site(machines: Machines, debian: int) -> None:
    start_services(machines, cached_wheels("django", "gunicorn", debian=debian, python="3.15"))
    tell(
        Project(machines),
        start_a_project,
        deploy_first,
        undo_a_mistake,
        change_python_and_go_back,
        lose_the_machine,
        reboot_only_if_needed,
    )


def uv(project: Project, *arguments: str | Path) -> str:
    """Run uv with this machine's indexes."""
    environment = {name: value for name, value in os.environ.items() if name != "VIRTUAL_ENV"}
    return run(find_uv_bin(), *arguments, cwd=project.path, env=environment | {"UV_PYTHON_DOWNLOADS": "never"})


def start_a_project(project: Project, machines: Machines) -> None:
    project.path.mkdir()
    own = machines.directory / own_package.WHEEL_NAME
    own.write_bytes(own_package.make_wheel())
    uv(project, "init", "--python=3.15", "--no-package")
    uv(project, "add", "django", own, "python-dotenv", "uv")  # that wheel does not require the last two
    project.python = str(project.path / ".venv/bin/python")
    project.create()
    (project.path / "requirements.txt").unlink()
    project.append(URLS, VERSIONS_VIEW + UPLOAD_VIEW)
    commit_all(project.path)


def versions(machines: Machines) -> list[str]:
    """Return the versions of Python and Django that serve the site."""
    return json.loads(request(machines, 1, "/versions/")[1])


def deploy_first(project: Project, machines: Machines) -> None:
    machines.set_hosts({DOMAIN: [1]})
    machines.preinstall()
    machines.builders = {1, 2}  # the lock file has only the hash of the source of PySyncObj
    machines.boot(1)
    machines.run(1, "install -d -m 777 /backup")
    project.deploy_healthy(DOMAIN, "root@10.0.0.1", "--backup=file:///backup", "--no-copy-data", "--noinput")
    django = project.manage("version").strip()
    assert int(django.split(".")[0]) >= 6
    assert versions(machines) == [VERSIONS["3.15"], django]
    assert machines.ssh(1, "cd /; sudo -u litefs-site find /srv/litefs-site/pythons -writable").stdout == ""


def undo_a_mistake(project: Project, machines: Machines) -> None:
    """The restore is interrupted, finished and undone. Meanwhile, the login shell prints a greeting."""
    machines.run(1, "sed -i '1i printf Welcome' /root/.bashrc")
    moment = passed_second()
    first_url = upload(machines, "mistake")
    assert first_url.startswith("/media/private/passport.txt?")
    project.deploy("download", str(machines.directory / "data"))
    assert texts_in(machines.directory / "data/db.sqlite3") == ["mistake"]
    project.deploy("restore", moment, "--dry-run")
    assert texts(machines, 1) == ["mistake"]
    with project.interrupted("restore", moment, "--accept-data-loss"):
        machines.wait_for(1, "test -e /srv/litefs-site/unswitched")
    second_url = upload(machines, "since")
    assert request(machines, 1, first_url)[0] == 404
    assert texts(machines, 1) == ["since"]
    assert f"litefs_deploy restore '{moment}'\n" in project.deploy("status", code=1)
    output = project.deploy_healthy("restore", moment)
    assert re.search(r" of 20.* \(commit [0-9a-f]{7} with uncommitted changes\)", output)  # litefs_settings.py
    assert texts(machines, 1) == ["since"]

    (undo,) = re.findall("To undo .*: manage.py litefs_deploy (.*)", output)
    project.deploy_healthy(*shlex.split(undo), answers="y\n")
    assert texts(machines, 1) == ["mistake"]
    assert request(machines, 1, first_url) == (200, "mistake")
    assert request(machines, 1, second_url)[0] == 404
    machines.run(1, "sed -i 1d /root/.bashrc")


def change_python_and_go_back(project: Project, machines: Machines) -> None:
    python, django = versions(machines)
    with visitors(machines, 1) as visits:
        project.replace("pyproject.toml", ">=3.15", ">=3.14")
        uv(project, "python", "pin", "3.14")
        uv(project, "lock")
        assert f" instead of {python}+" in project.deploy()
        assert versions(machines) == [VERSIONS["3.14"], django]
        project.deploy_healthy("rollback")
        assert versions(machines) == [python, django]
    assert visits.failures == []


def lose_the_machine(project: Project, machines: Machines) -> None:
    """At first, the owner lacks the SECRET_KEY. The backup wins over this computer's data."""
    saved = texts(machines, 1)
    secrets = project.path / ".env.production"
    key = project.deploy("secret-key").splitlines()[-1]
    assert f"SECRET_KEY={key}\n" in secrets.read_text()
    secrets.unlink()
    machines.boot(2)
    move_the_backup(machines, 2)
    project.replace(SETTINGS, "root@10.0.0.1", "root@10.0.0.2")
    project.manage("migrate", "--verbosity=0")
    project.write("media/local.txt", "for development")
    assert "another SECRET_KEY" in project.deploy(DOMAIN, "root@10.0.0.2", "--noinput", "--copy-data", code=1)
    assert request(machines, 2)[0] == 0

    secrets.write_text(f"SECRET_KEY={key}\n")
    output = project.deploy_healthy("--noinput", "--copy-data")
    assert "SECRET_KEY" not in output
    assert "The site starts with the data of the backup in file:///backup." in output
    assert texts(machines, 2) == [*saved, "kept"]
    assert as_site(machines, 2, "ls media; cat media/private/*").split() == ["private", "mistake"]

    secrets.unlink()
    assert key not in project.deploy("get-secrets")
    assert secrets.read_text() == f"SECRET_KEY={key}\n"


def reboot_only_if_needed(project: Project, machines: Machines) -> None:
    machines.run(2, "touch /var/lib/dpkg/info/caddy.list")  # as after an automatic update
    assert "The site is down while its machine reboots" in project.deploy("upgrade-os", answers="n\n", code=1)
    machines.run(2, "touch /run/systemd/journal/socket")  # as after a reboot
    assert "The machines have all updates." in project.deploy("upgrade-os")
