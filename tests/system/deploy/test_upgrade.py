"""Sites that earlier releases have deployed. Each keeps its rows, its files, their URLs and its backup."""

import json
import sqlite3
from contextlib import closing

import pytest

from tests.released import LAST, RELEASES, unpack
from tests.support.machine import wait_until
from tests.support.variants import runs_last_release
from tests.system.deploy import updates
from tests.system.deploy.guestbook import (
    ALL,
    APPROVAL,
    UPLOAD_VIEW,
    as_site,
    page,
    passed_second,
    primary,
    releases,
    texts,
    upload,
    wait_until_unlocked,
)
from tests.system.deploy.machines import Machines, image_with_packages
from tests.system.deploy.project import DOMAIN, SETTINGS, URLS, Project, count_certificates, request, visitors
from tests.system.deploy.story import tell
from tests.system.deploy.two_sites import add_the_shop, backup_option, destinations

CADDY = "/var/lib/caddy/.local/share/caddy"
EMPTY_CERTIFICATES = f"truncate -s 0 {CADDY}/certificates/*/*/*"  # as after a power cut
IN_DATABASE = ', uploads="database"'

pytestmark = runs_last_release


@pytest.fixture(autouse=True)
def _with_old_caddy(machines: Machines, debian: int) -> None:
    machines.later_system = image_with_packages(debian, has_old_caddy=True)


def test_upgrade_from_the_last_release(project: Project) -> None:
    tell(project, deploy_the_last_release, upgrade_and_restore, lose_the_certificates)


@pytest.mark.exhaustive
def test_a_second_site_beside_one_of_the_last_release(project: Project) -> None:
    tell(project, deploy_the_last_release_with_a_secret, refuse_a_second_site, upgrade_without_the_file, add_the_shop)


@pytest.mark.exhaustive
def test_upgrade_of_three_machines_with_uploads_in_the_database(project: Project) -> None:
    tell(project, deploy_an_older_release, refuse_to_upgrade, interrupt_the_upgrade_and_restore)


def deploy_release(
    project: Project, release: str, *numbers: int, uploads: str = "", backup: str = "--backup=file:///shared"
) -> None:
    """The project keeps that version until its `variables` are reset."""
    project.machines.set_hosts({DOMAIN: numbers})
    project.machines.preinstall()
    project.machines.boot(*numbers)
    project.append(URLS, UPLOAD_VIEW)
    project.variables = {"PYTHONPATH": str(unpack(release, project.machines.directory / "released"))}
    first = (DOMAIN, *(f"root@10.0.0.{number}" for number in numbers), backup)
    if uploads:
        project.write_first_settings(*first)
        project.replace(SETTINGS, ', uploads="directory"', uploads)
    project.deploy(*first, "--no-copy-data", "--noinput")


def delete_upload(project: Project, text: str) -> None:
    project.deploy("manage", "shell", f"--command=Entry.objects.get(text={text!r}).picture.delete()")


def download(project: Project, name: str) -> tuple[list[tuple[object, ...]], dict[str, str]]:
    """Return the rows with an upload, and the content of each upload."""
    target = project.machines.directory / name
    project.deploy("download", str(target))
    with closing(sqlite3.connect(target / "db.sqlite3")) as connection:
        rows = connection.execute("SELECT id, text, picture FROM guestbook_entry WHERE picture != ''").fetchall()
    files = {str(path.relative_to(target)): path.read_text() for path in target.glob("media/**/*") if path.is_file()}
    return rows, files


def check_urls(machines: Machines, urls: dict[str, str], *numbers: int) -> None:
    """Each signed URL has its text, and needs its signature."""
    for text, url in urls.items():
        assert [request(machines, number, url) for number in numbers] == [(200, text)] * len(numbers)
        assert request(machines, numbers[0], url.partition("?")[0])[0] == 403


def rows_of_uploads(project: Project) -> int:
    output = project.deploy("manage", "shell", "--command=print(MediaFile.objects.count())")
    return int(json.loads(output.splitlines()[-1]))


def deploy_the_last_release(project: Project, machines: Machines) -> None:
    deploy_release(project, RELEASES[-1], 1)
    assert as_site(machines, 1, "python --version").startswith("Python 3.13.")
    updates.install_earlier_caddy(machines)
    wait_until(lambda: request(machines, 1)[0] == 200, "Caddy has restarted")


def upgrade_and_restore(project: Project, machines: Machines) -> None:
    urls = {"first": upload(machines, "first")}
    moment = passed_second()
    urls["second"] = upload(machines, "second")
    before = download(project, "before")
    assert sorted(before[1].values()) == ["first", "second"]

    project.variables = {}
    with visitors(machines, 1):
        project.next_release()
        assert "stops all nodes" in project.deploy_healthy("--noinput")
        assert "too old" in project.deploy("rollback", code=1)
    assert releases(machines) == {2}
    assert machines.run(1, "caddy version").startswith("v2.11")
    assert machines.run(1, updates.INSTALLED_CADDY) == updates.CADDY_VERSION
    assert as_site(machines, 1, "python --version").startswith("Python 3.14.")
    assert count_certificates(machines) == 1
    assert download(project, "after") == before
    check_urls(machines, urls, 1)
    as_site(machines, 1, "ls __pycache__/manage.*.pyc")  # compiled and synced, although nothing imports it
    assert project.deploy("secret-key").splitlines()[-1] == as_site(machines, 1, "printf $SECRET_KEY")

    # The last release has written this part of the backup.
    project.deploy_healthy("restore", moment, *APPROVAL)
    assert texts(machines, 1) == ["first"]
    assert [request(machines, 1, url)[0] for url in urls.values()] == [200, 404]


def lose_the_certificates(project: Project, machines: Machines) -> None:
    machines.run(1, f"{EMPTY_CERTIFICATES}; systemctl restart caddy")
    wait_until(lambda: request(machines, 1)[0] == 200, "it serves")


def deploy_the_last_release_with_a_secret(project: Project, machines: Machines) -> None:
    project.write(".env.production", "API_KEY=old\n")
    project.write("guestbook/static/first.css", "first")
    deploy_release(project, RELEASES[-1], *ALL, backup=backup_option(machines, "site"))


def refuse_a_second_site(project: Project, machines: Machines) -> None:
    machines.set_hosts({DOMAIN: ALL, "blog.test": ALL})
    blog = Project(machines, "blog")
    blog.create()
    output = blog.deploy("blog.test", *destinations(machines), "--noinput", code=1)
    assert f"The litefs_django of {DOMAIN} is too old to share web1" in output


def upgrade_without_the_file(project: Project, machines: Machines) -> None:
    """The machines keep their variables, which move out of the release."""
    urls = {"first": upload(machines, "first")}
    old, project.variables = project.variables, {}
    (project.path / ".env.production").unlink()
    with visitors(machines, *ALL):
        project.deploy_healthy("--noinput")
    check_urls(machines, urls, *ALL)
    assert [page(machines, number)["secret"] for number in ALL] == ["old"] * 3

    # A teammate's earlier version would replace the Caddyfile of all sites.
    project.variables = old
    before = machines.run(1, "cat /etc/caddy/Caddyfile")
    project.deploy("--noinput", code=1)
    assert machines.run(1, "cat /etc/caddy/Caddyfile") == before
    project.variables = {}


def deploy_an_older_release(project: Project, machines: Machines) -> None:
    """Its code could write into its own directory."""
    deploy_release(project, LAST, *ALL, uploads=IN_DATABASE)
    as_site(machines, 2, "mkdir notes; printf mine > notes/a.txt")


def refuse_to_upgrade(project: Project, machines: Machines) -> None:
    old, project.variables = project.variables, {}
    assert 'uploads="database"' in project.deploy("--dry-run", code=1)
    settings = (project.path / SETTINGS).read_text()
    project.replace(SETTINGS, IN_DATABASE, "")
    assert "A deploy upgrades it." in project.deploy("status", code=1)
    assert "web2: 1 file: 'notes/a.txt'" in project.deploy("--noinput", code=1)
    assert releases(machines) == {1}
    project.write(SETTINGS, settings)
    project.variables = old


def interrupt_the_upgrade_and_restore(project: Project, machines: Machines) -> None:
    deleted_url = upload(machines, "deleted")
    delete_upload(project, "deleted")
    urls = {text: upload(machines, text) for text in ("first", "second")}
    moment = passed_second()
    before = download(project, "before")
    assert sorted(before[1].values()) == ["first", "second"]
    assert rows_of_uploads(project) == 3  # one marks the deleted name

    project.variables = {}
    project.replace(SETTINGS, IN_DATABASE, "")
    project.append(SETTINGS, 'LITEFS_DEPLOY["DIRECTORIES"] = ["notes"]')
    project.add_column("stars")
    project.next_release()
    with visitors(machines, *ALL):
        with project.interrupted():
            machines.wait_for(1, "sleep 0.3; test -e /srv/litefs-site/unswitched")
        wait_until_unlocked(machines)
        project.deploy_healthy("--noinput")
    assert releases(machines) == {2}
    assert download(project, "after") == before
    check_urls(machines, urls, *ALL)
    assert rows_of_uploads(project) == 0
    assert upload(machines, "third") != deleted_url
    assert request(machines, 1, deleted_url)[0] == 404
    assert as_site(machines, 2, "cat notes/a.txt") == "mine"

    # At that moment, the shared directory did not exist.
    delete_upload(project, "first")
    name = before[0][1][2]
    as_site(machines, primary(machines), f"printf changed > media/{name}")
    project.deploy_healthy("restore", moment, *APPROVAL)
    assert texts(machines, 1) == ["deleted", "first", "second"]
    check_urls(machines, urls, *ALL)
    assert request(machines, 1, deleted_url)[0] == 404
    assert rows_of_uploads(project) == 0
