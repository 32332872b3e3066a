"""A site that an earlier version has deployed, and the files that it has written beside its code."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.released import FIFTH, FOURTH, LAST, THIRD, unpack
from tests.support.machine import wait_until
from tests.system.deploy.machines import COMPUTER, Machines, image_with_packages
from tests.system.deploy.project import DOMAIN, Project, received, request, visitors
from tests.system.deploy.saved_site import MODELS, page, primary

STATE = "/var/lib/litefs-site"
CADDY = "/var/lib/caddy/.local/share/caddy"
EMPTY_CERTIFICATES = f"truncate -s 0 {CADDY}/certificates/*/*/*"  # as after a power cut
MEDIA = 'MEDIA_ROOT, MEDIA_URL = BASE_DIR / "media", "media/"'
_STORAGE = "from django.core.files.storage import default_storage as storage"
SAVE_UPLOAD = f'{_STORAGE}; import io; storage.save("b.txt", io.BytesIO(b"kept"))'
READ_UPLOAD = f'{_STORAGE}; print(storage.open("b.txt").read())'
STORAGE = """
INSTALLED_APPS = [*INSTALLED_APPS, "litefs_django.files"]
STORAGES = {
    "staticfiles": {"BACKEND": "django.contrib.staticfiles.storage.StaticFilesStorage"},
    "default": {"BACKEND": "litefs_django.files.storage.DatabaseStorage"},
}
SITE_URLCONF, ROOT_URLCONF = ROOT_URLCONF, "litefs_django.files.deployed_urls"
LITEFS_DEPLOY["PUBLIC_UPLOADS"] = True
"""


@pytest.fixture(autouse=True)
def _without_backports(machines: Machines, debian: int) -> None:
    machines.later_system = image_with_packages(debian, has_backports=False)


def as_site(machines: Machines, number: int, script: str) -> str:
    return machines.run(number, "/srv/litefs-site/current/run sh -e", input=script)


def current(machines: Machines) -> str:
    return Path(machines.run(1, "readlink /srv/litefs-site/current").strip()).name


def deploy_with(release: str, project: Project, *numbers: int) -> None:
    """The project keeps that version until its `variables` are reset."""
    project.machines.set_hosts({DOMAIN: numbers})
    project.machines.preinstall()
    project.machines.boot(*numbers)
    project.variables = {"PYTHONPATH": str(unpack(release, project.machines.directory / "released"))}
    project.deploy(DOMAIN, *(f"root@10.0.0.{number}" for number in numbers), "--no-copy-data")


def deploy_without_list_of_files(project: Project, *numbers: int) -> None:
    deploy_with(THIRD, project, *numbers)
    project.machines.run(1, "test ! -e /srv/litefs-site/current/files.json")


@pytest.mark.parametrize("debian", [12])
def test_upgrade_from_the_last_release(project: Project, machines: Machines) -> None:
    deploy_with(LAST, project, 1)
    project.variables = {}
    as_site(machines, 1, f"python manage.py shell --command '{SAVE_UPLOAD}'")
    with visitors(machines, 1):
        project.next_release()
        output = project.deploy("--noinput")
        assert "the deploy stops all nodes" in output
        assert output.endswith("Healthy.\n")
        assert "its litefs_django is too old" in project.deploy("rollback", code=1)
    assert page(machines, 1)["release"] == 2
    assert as_site(machines, 1, f"python manage.py shell --verbosity 0 --command '{READ_UPLOAD}'") == "b'kept'\n"
    as_site(machines, 1, "ls __pycache__/manage.*.pyc")  # compiled and synced, although nothing imports it
    assert project.deploy("secret-key").splitlines()[-1] == as_site(machines, 1, "printf $SECRET_KEY")
    machines.run(1, f"ls {CADDY}/litefs-copies/certificates/*/*/*.crt")
    machines.run(1, f"{EMPTY_CERTIFICATES}; systemctl restart caddy")
    wait_until(lambda: request(machines, 1)[0] == 200, "it serves")


@pytest.mark.exhaustive
@pytest.mark.parametrize("release", [THIRD, FIFTH, LAST])
def test_upgrade_with_all_nodes_stopped(project: Project, machines: Machines, release: str) -> None:
    numbers = (1, 2, 3)
    deploy_with(release, project, *numbers)
    project.variables = {}
    old = current(machines)
    as_site(machines, primary(machines), f"python manage.py shell --command '{SAVE_UPLOAD}'")
    as_site(machines, 2, "printf mine > note.txt")
    project.append(MODELS, "    stars = models.IntegerField(default=3)")
    project.manage("makemigrations", "--name=stars")
    project.next_release()
    plan = project.deploy("--dry-run")
    assert "Migrations: guestbook.0002_stars." in plan
    assert "the deploy stops all nodes" in plan
    assert "A deploy upgrades it." in project.deploy("status")
    assert "too old for this command" in project.deploy("restart", "web1", code=1)

    with visitors(machines, *numbers):
        assert "0002_stars" in project.deploy(answers="n\n", code=1)
        assert page(machines, 1)["release"] == 1
        with project.interrupted():
            machines.wait_for(1, "sleep 0.3; ! systemctl is-active litefs-site")
        for number in numbers:
            machines.wait_for(number, "flock -n /run/litefs-deploy/lock true")
        output = project.deploy("--noinput")
        assert output.endswith("Healthy.\n")
    assert [page(machines, number)["release"] for number in numbers] == [2] * 3
    assert as_site(machines, 3, f"python manage.py shell --verbosity 0 --command '{READ_UPLOAD}'") == "b'kept'\n"
    assert f"web2: 1 file in /srv/litefs-site/releases/{old}/site " in output
    assert machines.run(2, f"cat /srv/litefs-site/releases/{old}/site/note.txt") == "mine"
    assert "its litefs_django is too old" in project.deploy("rollback", code=1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("debian", [12])
@pytest.mark.parametrize("numbers", [[1], [1, 2, 3]], ids=["one", "three"])
def test_files_are_rescued(project: Project, machines: Machines, numbers: list[int]) -> None:
    middle = numbers[len(numbers) // 2]
    deploy_without_list_of_files(project, *numbers)
    older = current(machines)
    as_site(machines, 1, "printf earlier > note.txt")
    as_site(machines, middle, "mkdir media; printf picture > media/a.txt")
    project.next_release()
    project.deploy()
    project.variables = {}
    advice = re.findall(r"\t    (.*LITEFS_(?:ALERT|HEARTBEAT)_URL.*)", project.deploy("--dry-run"))
    project.append("litefs_settings.py", "\n".join(advice))
    project.write(".env.production", f"LITEFS_ALERT_URLS='json://{COMPUTER}/new typo://hunter2'\n")
    old = current(machines)
    settings = (project.path / "litefs_settings.py").read_text()
    for number in numbers:
        as_site(machines, number, "mkdir invoices; printf $NODE > invoices/1.pdf; touch -d 2001-01-01 invoices/1.pdf")

    with visitors(machines, *numbers):
        project.next_release()
        output = project.deploy("--noinput")
        for number in numbers:
            assert f"web{number}: 1 file in /srv/litefs-site/releases/{old}/site/invoices " in output
            assert json.loads(request(machines, number)[1])["release"] == 3
            assert request(machines, number, "/media/a.txt") == (200, "picture")
        assert f"web1: 1 file in {STATE}/rescued/{older}/site " in output
        assert 'LITEFS_DEPLOY["DIRECTORIES"] = ["invoices"]' in output

        assert '["URLS"][1]: Apprise cannot use this URL' in output
        assert "hunter2" not in output
        assert received(machines, "new") == ""
        assert "URLS[0]: accepted" in project.deploy("manage", "litefs_alerts", "--test", code=1)
        assert DOMAIN in received(machines, "new")

        new = current(machines)
        for path in (f"{old}/requirements.txt", f"{new}/requirements.txt", f"{old}/venv/pyvenv.cfg"):
            assert "Permission denied" in machines.ssh(1, f"sudo -u nobody cat /srv/litefs-site/releases/{path}").stdout
    assert machines.run(1, f"cat {STATE}/rescued/{older}/site/note.txt") == "earlier"
    for number in numbers:
        assert machines.run(number, f"cat /srv/litefs-site/releases/{old}/site/invoices/1.pdf") == f"web{number}"
    assert (project.path / "litefs_settings.py").read_text() == settings


@pytest.mark.exhaustive
def test_deploy_repairs_a_caddy_that_systemd_has_given_up(project: Project, machines: Machines) -> None:
    deploy_with(FOURTH, project, 1)
    machines.run(1, f"{EMPTY_CERTIFICATES}; truncate -s 0 {CADDY}/acme/*/users/*/*; ! systemctl restart caddy")
    machines.wait_for(1, "systemctl start caddy; systemctl is-failed caddy")
    project.variables = {}
    assert project.deploy("--noinput").endswith("Healthy.\n")


@pytest.mark.exhaustive
def test_files_return_to_the_site(project: Project, machines: Machines) -> None:
    project.replace("mysite/settings.py", MEDIA, "")
    project.replace("guestbook/models.py", "FileField", "TextField")
    project.manage("makemigrations")
    deploy_without_list_of_files(project, 1)
    project.variables = {}
    old = current(machines)
    as_site(machines, 1, "mkdir data media; printf 1 > data/1; printf a > media/a.txt; ln -s /etc/hostname media/b.txt")
    project.deploy("--noinput")
    project.next_release()
    assert f"web1: 3 files in {STATE}/rescued/{old}/site " in project.deploy()
    as_site(machines, 1, "mkdir data; printf 2 > data/2")

    project.append("mysite/settings.py", MEDIA)
    project.append("litefs_settings.py", f'{STORAGE}LITEFS_DEPLOY["DIRECTORIES"] = ["data"]')
    assert "Imported 1 file " in project.deploy("--noinput")
    assert as_site(machines, 1, "printf 3 > data/3; cat data/*") == "123"
    assert [request(machines, 1, f"/media/{name}.txt")[0] for name in "ab"] == [200, 404]

    project.deploy("manage", "shell", "--command=MediaFile.objects.get().delete()")
    project.deploy()
    assert request(machines, 1, "/media/a.txt")[0] == 404
    project.deploy("rollback", "--noinput")
    assert as_site(machines, 1, "cat data/*") == "123"


@pytest.mark.exhaustive
def test_directories_are_copied_without_a_database(project: Project, machines: Machines) -> None:
    machines.set_hosts({DOMAIN: [1]})
    machines.preinstall()
    machines.boot(1)
    printed = project.deploy(DOMAIN, "root@10.0.0.1", "--dry-run", "--verbosity=2")
    project.write("litefs_settings.py", printed.split("==> litefs_settings.py <==\n")[1].split("\n==> ")[0])
    project.append("litefs_settings.py", 'LITEFS_DEPLOY["DIRECTORIES"] = ["data"]')
    project.append("litefs_settings.py", 'LITEFS_DEPLOY["BUILD"] += ["test -L data"]')
    project.append(".gitignore", "data/")
    project.write("data/a/b", "local")
    project.deploy("--copy-data")
    assert as_site(machines, 1, "printf ' and more' >> data/a/b; cat data/a/b") == "local and more"
