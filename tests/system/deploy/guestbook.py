"""What the stories add to their project, and how they look at the deployed site."""

import json
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from tests.support.machine import wait_until
from tests.system.deploy.machines import (
    Machines,
)
from tests.system.deploy.project import BY_NAME, DOMAIN, Project, alert_variables, received, request, visitors

ALL = (1, 2, 3)
APPROVAL = ("--noinput", "--accept-data-loss")
FIRST = (DOMAIN, "root@10.0.0.1", "admin@10.0.0.2", "root@10.0.0.3")
SECRET = """$(touch /tmp/run) `id` "a" \\n #b"""
METRICS_TOKEN = "t" * 40
BROKEN_EXPORT = """
from django.http import StreamingHttpResponse

def rows():
    yield from ["paid\\n"] * 500
    raise ValueError("an unexpected row")

urlpatterns.append(path("export/", lambda request: StreamingHttpResponse(rows())))
"""
UPLOAD_VIEW = """
from django.core.files.base import ContentFile

@csrf_exempt
def upload(request):
    text = request.POST["text"]
    name = Entry.picture.field.storage.save("private/passport.txt", ContentFile(text.encode()))
    entry = Entry.objects.create(text=text, picture=name)
    return JsonResponse({"url": entry.picture.url})

urlpatterns.append(path("upload/", upload))
"""
WAITING_OPERATION = """
import os
def wait(*arguments):
    if "LITEFS_REHEARSAL" not in os.environ:
        os.system("cd /var/tmp; touch migrating; until [ -e go ]; do sleep 0.1; done; rm migrating go")
Migration.operations.append(migrations.RunPython(wait, wait))
"""
GO = "/srv/litefs-site/current/run touch /var/tmp/go"  # ends that wait


def add_data_and_secrets(project: Project) -> None:
    project.manage("migrate", "--verbosity=0")
    rows = "Entry.objects.create(text='local', picture='a.txt'); Group.objects.create(name='/media/a.txt')"
    project.manage("shell", f"--command={rows}")
    project.append("mysite/settings.py", f'LITEFS = {{"ENABLED": False, "METRICS": {{"TOKEN": "{METRICS_TOKEN}"}}}}')
    project.write("media/a.txt", "an upload")
    project.write("guestbook/static/first.css", "first")
    project.write(".env.production", f"API_KEY='{SECRET}'\n{alert_variables('hunter2')}")


def page(machines: Machines, number: int) -> dict[str, Any]:
    status, body = request(machines, number)
    assert status == 200, body
    return dict(json.loads(body))


def releases(machines: Machines, *numbers: int) -> set[int]:
    """Return the releases that the visitors of these machines get; by default, of all that run."""
    return {page(machines, number)["release"] for number in numbers or machines.running}


def texts(machines: Machines, number: int = BY_NAME) -> list[str]:
    status, body = request(machines, number, "/texts/")
    assert status == 200, body
    return list(json.loads(body))


def texts_in(path: Path) -> list[str]:
    with closing(sqlite3.connect(path)) as connection:
        return [text for (text,) in connection.execute("SELECT text FROM guestbook_entry")]


def upload(machines: Machines, text: str, number: int = 1) -> str:
    """Save an entry with a file that always has the same name. Return the file's URL."""
    status, body = request(machines, number, "/upload/", text)
    assert status == 200, body
    url: str = json.loads(body)["url"]
    assert request(machines, number, url) == (200, text)
    return url


def as_site(machines: Machines, number: int, script: str) -> str:
    return machines.run(number, "/srv/litefs-site/current/run sh -e", input=script)


def database_size(machines: Machines, number: int) -> int:
    return int(machines.run(number, "stat --format=%s /var/lib/litefs-site/litefs/dbs/db.sqlite3/database"))


def node_process(machines: Machines, number: int) -> str:
    return machines.run(number, "systemctl show --property=MainPID litefs-site")


def primary(machines: Machines) -> int:
    return int(json.loads(request(machines, 1, text="where")[1])["node"].removeprefix("web"))


def count_timers(machines: Machines, number: int) -> int:
    return len(machines.run(number, "systemctl list-timers --no-legend 'litefs-site-*'").splitlines())


def passed_second() -> str:
    """Return a second that has just ended."""
    second = int(time.time())
    wait_until(lambda: time.time() > second + 1.1, "the second has ended")
    return datetime.fromtimestamp(second, UTC).isoformat(" ")


def wait_for_problems(machines: Machines, number: int, *ids: str) -> None:
    """Wait until litefs_status on a machine has these problems; without any, until it has none."""

    def status() -> str:
        return machines.ssh(number, "sleep 1; /srv/litefs-site/current/run python manage.py litefs_status").stdout

    wanted = [f"Fix ({id})" for id in ids] or ["Healthy."]
    wait_until(lambda: all(map(status().count, wanted)), f"the status has {wanted}", context=status)


def wait_until_it_serves(machines: Machines, number: int, **options: Any) -> None:
    """Wait until a machine no longer passes its visitors on. `options` are those of `wait_until`."""
    wait_until(lambda: page(machines, number)["entry"] == f"web{number}", "it serves its own visitors", **options)


def wait_until_unlocked(machines: Machines) -> None:
    """Wait until the machines have finished what a killed command had begun."""
    for number in machines.running:
        machines.wait_for(number, "flock -n /run/litefs-deploy/lock true")


@contextmanager
def undisturbed(machines: Machines) -> Iterator[None]:
    """Check that no request fails during the block, that the primary stays, and that the owner gets no alert."""
    first = primary(machines)
    with visitors(machines, 1, 2, 3) as visits:
        yield
    assert visits.failures == []
    assert primary(machines) == first
    assert received(machines, "hunter2") == ""


def move_the_backup(machines: Machines, *new: int) -> None:
    """Lose the first machine. Its backup is a directory, which the new ones get: they reach no object storage."""
    assert request(machines, 1, text="kept")[0] == 200
    machines.run(1, "systemctl stop litefs-site.socket litefs-site")
    backup = machines.run(1, "tar -c /backup 2> /dev/null | base64")
    machines.cut_power(1)
    for number in new:
        machines.run(number, "base64 -d | tar -x -C /; chmod -R a+rwX /backup", input=backup)
    machines.set_hosts({DOMAIN: new})
