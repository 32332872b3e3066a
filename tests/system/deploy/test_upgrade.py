"""Sites that the last release has deployed. Each keeps its rows, its files, their URLs and its backup."""

import json
import re
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from tests.released import LAST, RELEASES, unpack
from tests.support.machine import wait_until
from tests.support.variants import runs_last_release
from tests.system.deploy.machines import Machines, image_with_packages
from tests.system.deploy.project import DOMAIN, Project, count_certificates, request, visitors
from tests.system.deploy.saved_site import MODELS, URLS, page, primary, texts
from tests.system.deploy.test_first_year import passed_second
from tests.system.deploy.test_other_clusters import UPLOAD_VIEW, upload
from tests.system.deploy.test_updates import install_earlier_caddy

CADDY = "/var/lib/caddy/.local/share/caddy"
EMPTY_CERTIFICATES = f"truncate -s 0 {CADDY}/certificates/*/*/*"  # as after a power cut
IN_DATABASE = ', uploads="database"'
WRITING_VIEW = """
from django.conf import settings

def write(request, name):
    (settings.BASE_DIR / name).parent.mkdir(parents=True, exist_ok=True)
    (settings.BASE_DIR / name).write_text(name)
    return JsonResponse({})

urlpatterns.append(path("write/<path:name>", write))
"""

pytestmark = runs_last_release


@pytest.fixture(autouse=True)
def _with_old_caddy(machines: Machines, debian: int) -> None:
    machines.later_system = image_with_packages(debian, has_old_caddy=True)


def as_site(machines: Machines, number: int, script: str) -> str:
    return machines.run(number, "/srv/litefs-site/current/run sh -e", input=script)


def current(machines: Machines) -> str:
    return Path(machines.run(1, "readlink /srv/litefs-site/current").strip()).name


def deploy_last_release(project: Project, *numbers: int, uploads: str = "directory", release: str = LAST) -> None:
    """The project keeps that version until its `variables` are reset."""
    project.machines.set_hosts({DOMAIN: numbers})
    project.machines.preinstall()
    project.machines.boot(*numbers)
    project.append(URLS, UPLOAD_VIEW)
    project.variables = {"PYTHONPATH": str(unpack(release, project.machines.directory / "released"))}
    first = (DOMAIN, *(f"root@10.0.0.{number}" for number in numbers), "--backup=file:///shared")
    if uploads != "directory":
        printed = project.deploy(*first, "--dry-run", "--verbosity=2")
        project.write("litefs_settings.py", printed.split("==> litefs_settings.py <==\n")[1].split("\n==> ")[0])
        project.replace("litefs_settings.py", 'uploads="directory"', f'uploads="{uploads}"')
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


def test_upgrade_from_the_last_release(project: Project, machines: Machines) -> None:
    deploy_last_release(project, 1, release=RELEASES[-1])
    assert as_site(machines, 1, "python --version").startswith("Python 3.13.")
    install_earlier_caddy(machines)
    wait_until(lambda: request(machines, 1)[0] == 200, "Caddy has restarted")
    urls = {"first": upload(machines, "first")}
    moment = passed_second()
    urls["second"] = upload(machines, "second")
    before = download(project, "before")
    assert sorted(before[1].values()) == ["first", "second"]

    project.variables = {}
    with visitors(machines, 1):
        project.next_release()
        output = project.deploy("--noinput")
        assert "the deploy stops all nodes" in output
        assert "Updating Caddy on web1" in output
        assert output.endswith("Healthy.\n")
        assert "its litefs_django is too old" in project.deploy("rollback", code=1)
    assert page(machines, 1)["release"] == 2
    assert machines.run(1, "caddy version").startswith("v2.11")
    assert as_site(machines, 1, "python --version").startswith("Python 3.14.")
    assert count_certificates(machines) == 1
    assert download(project, "after") == before
    check_urls(machines, urls, 1)

    # The last release has written this part of the backup.
    assert project.deploy("restore", moment, "--noinput", "--accept-data-loss").endswith("Healthy.\n")
    assert texts(machines, 1) == ["first"]
    assert [request(machines, 1, url)[0] for url in urls.values()] == [200, 404]

    as_site(machines, 1, "ls __pycache__/manage.*.pyc")  # compiled and synced, although nothing imports it
    assert project.deploy("secret-key").splitlines()[-1] == as_site(machines, 1, "printf $SECRET_KEY")
    machines.run(1, f"{EMPTY_CERTIFICATES}; systemctl restart caddy")
    wait_until(lambda: request(machines, 1)[0] == 200, "it serves")


@pytest.mark.exhaustive
def test_upgrade_with_all_nodes_stopped(project: Project, machines: Machines) -> None:
    """This site has its uploads in the database."""
    numbers = (1, 2, 3)
    deploy_last_release(project, *numbers, uploads="database")
    deleted_url = upload(machines, "deleted")
    delete_upload(project, "deleted")
    urls = {text: upload(machines, text) for text in ("first", "second")}
    moment = passed_second()
    before = download(project, "before")
    assert sorted(before[1].values()) == ["first", "second"]
    assert rows_of_uploads(project) == 3  # one marks the deleted name
    as_site(machines, 2, "mkdir notes; printf mine > notes/a.txt")

    project.variables = {}
    project.append(MODELS, "    stars = models.IntegerField(default=3)")
    project.manage("makemigrations", "--name=stars")
    project.next_release()
    assert 'Remove uploads="database"' in project.deploy("--dry-run", code=1)
    project.replace("litefs_settings.py", IN_DATABASE, "")
    plan = project.deploy("--dry-run")
    assert "Migrations: guestbook.0002_stars." in plan
    assert "the deploy stops all nodes" in plan
    assert "A deploy upgrades it." in project.deploy("status", code=1)  # only web2 has the note
    assert "too old for this command" in project.deploy("restart", "web1", code=1)

    with visitors(machines, *numbers):
        assert "web2: 1 file: 'notes/a.txt'" in project.deploy("--noinput", code=1)
        assert "0002_stars" in project.deploy(answers="y\nn\n", code=1)
        assert page(machines, 1)["release"] == 1
        project.append("litefs_settings.py", 'LITEFS_DEPLOY["DIRECTORIES"] = ["notes"]')
        with project.interrupted():
            machines.wait_for(1, "sleep 0.3; test -e /srv/litefs-site/unswitched")
        for number in numbers:
            machines.wait_for(number, "flock -n /run/litefs-deploy/lock true")
        output = project.deploy("--noinput")
        assert "Moved 2 uploads" in output
        assert output.endswith("Healthy.\n")
    assert [page(machines, number)["release"] for number in numbers] == [2] * 3
    assert download(project, "after") == before
    check_urls(machines, urls, *numbers)
    assert rows_of_uploads(project) == 0
    assert upload(machines, "third") != deleted_url
    assert request(machines, 1, deleted_url)[0] == 404
    assert as_site(machines, 2, "cat notes/a.txt") == "mine"
    assert "its litefs_django is too old" in project.deploy("rollback", code=1)

    # At that moment, the shared directory did not exist.
    delete_upload(project, "first")
    name = before[0][1][2]
    as_site(machines, primary(machines), f"printf changed > media/{name}")
    assert project.deploy("restore", moment, "--noinput", "--accept-data-loss").endswith("Healthy.\n")
    assert texts(machines, 1) == ["deleted", "first", "second"]
    check_urls(machines, urls, *numbers)
    assert request(machines, 1, deleted_url)[0] == 404
    assert rows_of_uploads(project) == 0


@pytest.mark.exhaustive
def test_written_files_and_the_read_only_release(project: Project, machines: Machines) -> None:
    project.append(URLS, WRITING_VIEW)
    deploy_last_release(project, 1)
    old = current(machines)
    for name in ("invoices/2027/1.txt", "scans/1.txt", "note.txt"):
        assert request(machines, 1, f"/write/{name}")[0] == 200

    project.variables = {}
    refusal = project.deploy("--noinput", code=1)
    assert "web1: 3 files: 'invoices/2027/1.txt', 'note.txt', 'scans/1.txt'" in refusal
    invoices, scans = re.findall(r"(?m)^\s+(LITEFS_DEPLOY.*)", refusal)
    project.append("litefs_settings.py", invoices)
    project.append("litefs_settings.py", 'LITEFS_DEPLOY["BUILD"] += ["install -m 600 manage.py built"]')
    project.append("litefs_settings.py", """LITEFS_DEPLOY["WORKERS"] = ["sh -c 'touch worker; exec sleep 9999'"]""")
    project.append("mysite/settings.py", '(BASE_DIR / "at_import").mkdir(exist_ok=True)')
    assert project.deploy(answers="y\ny\ny\n").endswith("Healthy.\n")
    assert as_site(machines, 1, "cmp built manage.py; cat invoices/2027/1.txt") == "invoices/2027/1.txt"

    assert request(machines, 1, "/write/invoices/2028/2.txt")[0] == 200
    assert request(machines, 1, "/write/scans/2.txt")[0] == 500
    log = project.deploy("logs")
    assert scans in log
    assert "touch: cannot touch 'worker': Permission denied" in log
    assert log.count("Cannot write") == 1
    output = project.deploy("manage", "shell", "--command=open('manage.py', 'a')", code=1)
    assert "Cannot write 'manage.py': the release is read-only." in output
    output = project.deploy("manage", "dumpdata", "--output=/var/lib/litefs-site/dump.json", code=1)
    assert "the other machines would lack it" in output
    as_site(machines, 1, "mkdir -p ~/.cache; mktemp; touch ../static/a.css; ls __pycache__/manage.*.pyc")

    project.append("litefs_settings.py", scans)
    output = project.deploy("--noinput")
    assert output.endswith("Healthy.\n")
    assert request(machines, 1, "/write/scans/2.txt")[0] == 200
    assert as_site(machines, 1, "cat scans/1.txt") == "scans/1.txt"
    kept = f"{{/srv/litefs-site/releases,/var/lib/litefs-site/rescued}}/{old}/site/note.txt"
    assert machines.run(1, f"bash -c 'cat {kept} 2> /dev/null || true'") == "note.txt"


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
