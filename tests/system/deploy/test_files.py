"""Code that was written for a disk, on three machines."""

import json

import pytest

from tests.support.machine import wait_until
from tests.system.deploy.machines import Machines
from tests.system.deploy.project import Project, request
from tests.system.deploy.saved_site import FIRST, MODELS, URLS, primary, wait_for_problems
from tests.system.deploy.test_first_year import passed_second, texts_in
from tests.system.deploy.test_other_clusters import UPLOAD_VIEW, upload
from tests.system.deploy.test_upgrade import as_site

ALL = (1, 2, 3)
DISK_VIEWS = """
from pathlib import Path
from django.conf import settings

@csrf_exempt
def change(request, text):
    picture = Entry.objects.get(text=text).picture
    Path(picture.path).write_text(request.POST["text"])
    (settings.BASE_DIR / "data/assets/last").write_text(request.POST["text"])
    Path(settings.STATIC_ROOT, "charts/last.txt").write_text(request.POST["text"])
    return JsonResponse({"url": picture.url})

urlpatterns.append(path("change/<text>/", change))
"""
WRITE_IN_TRIAL = """
import contextlib, os, pathlib
def write(*arguments):
    with contextlib.suppress(PermissionError):
        if "LITEFS_REHEARSAL" in os.environ:
            pathlib.Path("media/private/trial").write_text("of the trial")
Migration.operations.append(migrations.RunPython(write, write))
"""


def wait_for_content(machines: Machines, url: str, text: str, *numbers: int) -> None:
    def responses() -> list[tuple[int, str]]:
        return [request(machines, number, url) for number in numbers or ALL]

    wait_until(lambda: set(responses()) == {(200, text)}, f"{url} has {text!r}", context=lambda: str(responses()))


def change(machines: Machines, number: int, entry: str, text: str) -> str:
    """Overwrite the entry's file, and return its new URL."""
    status, body = request(machines, number, f"/change/{entry}/", text)
    assert status == 200, body
    url: str = json.loads(body)["url"]
    return url


@pytest.mark.exhaustive
def test_an_upload_a_change_a_power_cut_and_a_restore(project: Project, machines: Machines) -> None:
    machines.preinstall()
    machines.boot(*ALL)
    project.append(URLS, UPLOAD_VIEW + DISK_VIEWS)
    project.append(".gitignore", "data/")
    project.write("data/assets/first", "local")
    printed = project.deploy(*FIRST, "--backup=file:///shared", "--dry-run", "--verbosity=2")
    project.write("litefs_settings.py", printed.split("==> litefs_settings.py <==\n")[1].split("\n==> ")[0])
    project.append("litefs_settings.py", 'LITEFS_DEPLOY["SHARED_DIRECTORIES"] = ["data/assets", "STATIC_ROOT/charts"]')
    assert project.deploy(*FIRST, "--copy-data", "--noinput").endswith("Healthy.\n")
    assert as_site(machines, 3, "cat data/assets/first") == "local"

    url = upload(machines, "passport")
    assert [request(machines, number, url) for number in ALL] == [(200, "passport")] * 3
    assert request(machines, 2, url.partition("?")[0])[0] == 403
    lost = primary(machines)
    survivors = [number for number in ALL if number != lost]
    first_url, url = url, change(machines, survivors[0], "passport", "changed")
    machines.cut_power(lost)
    wait_for_content(machines, url, "changed", *survivors)
    assert request(machines, survivors[1], first_url)[0] == 404
    wait_until(lambda: request(machines, survivors[1], text="again")[0] == 200, "the site saves")
    url = change(machines, survivors[1], "passport", "after the cut")
    machines.boot(lost)
    wait_for_problems(machines, lost)
    wait_for_content(machines, url, "after the cut")
    wait_for_content(machines, "/static/charts/last.txt", "after the cut")

    moment = passed_second()
    change(machines, 1, "passport", "a mistake")
    later_url = upload(machines, "later")
    assert project.deploy("restore", moment, "--noinput", "--accept-data-loss").endswith("Healthy.\n")
    wait_for_content(machines, url, "after the cut")
    assert request(machines, 1, later_url)[0] == 404
    assert upload(machines, "new") not in (url, later_url)

    project.next_release()
    project.append(MODELS, "    stars = models.IntegerField(null=True)")
    project.manage("makemigrations", "--name=stars")
    project.append("guestbook/migrations/0002_stars.py", WRITE_IN_TRIAL)
    assert "Trying the migrations" in project.deploy("--noinput")
    project.deploy("rollback", "--noinput", "--accept-data-loss")
    target = machines.directory / "downloaded"
    project.deploy("download", str(target))
    assert "later" not in texts_in(target / "db.sqlite3")
    assert sorted(path.read_text() for path in target.glob("media/private/*")) == ["after the cut", "new"]
    assets = {path.name: path.read_text() for path in target.glob("directories/data/assets/*")}
    assert assets == {"first": "local", "last": "after the cut"}
