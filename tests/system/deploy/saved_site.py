"""A site on three machines, which is deployed once. Tests start from copies of its disks."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.support.machine import wait_until
from tests.system.deploy.machines import Machines, run
from tests.system.deploy.project import (
    BY_NAME,
    DOMAIN,
    Project,
    alert_variables,
    count_certificates,
    request,
)

SECRET = """$(touch /tmp/run) `id` "a" \\n #b"""
METRICS_TOKEN = "t" * 40
MODELS = "guestbook/models.py"
URLS = "mysite/urls.py"
BROKEN_EXPORT = """
from django.http import StreamingHttpResponse

def rows():
    yield from ["paid\\n"] * 500
    raise ValueError("an unexpected row")

urlpatterns.append(path("export/", lambda request: StreamingHttpResponse(rows())))
"""
MANAGE = "/srv/litefs-site/current/run python manage.py"
FIRST = (DOMAIN, "root@10.0.0.1", "admin@10.0.0.2", "root@10.0.0.3")

GO = "/srv/litefs-site/current/run touch /var/tmp/go"
WAITING_OPERATION = """
import os
def wait(*arguments):
    if "LITEFS_REHEARSAL" not in os.environ:
        os.system("cd /var/tmp; touch migrating; until [ -e go ]; do sleep 0.1; done; rm migrating go")
Migration.operations.append(migrations.RunPython(wait, wait))
"""
_TAR = ("tar", "--numeric-owner", "--xattrs", "--xattrs-include=*", "--format=posix")  # with the overlays' markers


def page(machines: Machines, number: int) -> dict[str, Any]:
    status, body = request(machines, number)
    assert status == 200, body
    return dict(json.loads(body))


def texts(machines: Machines, number: int = BY_NAME) -> list[str]:
    status, body = request(machines, number, "/texts/")
    assert status == 200, body
    return list(json.loads(body))


def database_size(machines: Machines, number: int) -> int:
    return int(machines.run(number, "stat --format=%s /var/lib/litefs-site/litefs/dbs/db.sqlite3/database"))


def node_process(machines: Machines, number: int) -> str:
    return machines.run(number, "systemctl show --property=MainPID litefs-site")


def primary(machines: Machines) -> int:
    return int(json.loads(request(machines, 1, text="where")[1])["node"].removeprefix("web"))


def wait_for_problems(machines: Machines, number: int, *ids: str) -> None:
    """Wait until litefs_status on a machine has these problems; without any, until it has none."""

    def status() -> str:
        return machines.ssh(number, f"sleep 1; {MANAGE} litefs_status").stdout

    wanted = [f"Fix ({id})" for id in ids] or ["Healthy."]
    wait_until(lambda: all(map(status().count, wanted)), f"the status has {wanted}", context=status)


def add_data_and_secrets(project: Project) -> None:
    project.manage("migrate", "--verbosity=0")
    rows = "Entry.objects.create(text='local', picture='a.txt'); Group.objects.create(name='/media/a.txt')"
    project.manage("shell", f"--command={rows}")
    project.append("mysite/settings.py", f'LITEFS = {{"ENABLED": False, "METRICS": {{"TOKEN": "{METRICS_TOKEN}"}}}}')
    project.write("media/a.txt", "an upload")
    project.write("guestbook/static/first.css", "first")
    project.write(".env.production", f"API_KEY='{SECRET}'\n{alert_variables('hunter2')}")


def deploy_first(project: Project, machines: Machines, *arguments: str) -> None:
    output = project.deploy(*arguments, answers="y\n")
    assert output.endswith("Healthy.\n")
    assert "was not tried" not in output
    assert "(litefs_django.W115) A dead machine keeps its DNS record." in output
    assert "(litefs_django.W110) Stored texts have 1 link" in output
    assert count_certificates(machines) > 0
    for number in (1, 2, 3):
        found = page(machines, number)
        assert found.pop("user") != 0
        assert found == {
            "release": 1,
            "entry": f"web{number}",
            "node": page(machines, 1)["node"],
            "last": "local",
            "secret": SECRET,
            "client": "10.0.0.100",
            "real_ip": "10.0.0.100",
            "url": f"https://{DOMAIN}/",
        }
        assert request(machines, number, "/media/a.txt")[0] == 403
        assert request(machines, number, "/static/first.css") == (200, "first")
        assert request(machines, number, "/%6citefs/readiness")[0] == 404
    machines.run(1, "systemd-analyze calendar '09:00 US/Eastern'")
    ports = re.findall(r"^LISTEN\s+\d+\s+\d+\s+(?!127\.)\S+:(\d+)", machines.run(1, "ss -ltn"), re.MULTILINE)
    assert set(ports) == {"22", "80", "443", "20204", "20205"}
    assert machines.ssh(1, "curl --silent --insecure https://web2.litefs.internal:20205/").returncode != 0
    output += machines.run(2, "journalctl; ps -eww -o args; test ! -e /tmp/run")
    assert not re.search("touch /tmp/run|hunter2", output + (project.path / "litefs_settings.py").read_text())


def save(machines: Machines, archive: Path) -> None:
    """Turn the machines off. Save their disks, the project, and the keys and the authority that they need."""
    for number in (1, 2, 3):
        machines.wait_for(number, "flock -n /run/litefs-deploy/lock true")
    # The next Pebble lacks these accounts, and no test expects an alert about this stop.
    stale = "/var/lib/caddy/.local/share/caddy/acme /var/lib/litefs-site/litefs/alerts.json"
    stop = f"systemctl stop litefs-site.socket litefs-site; rm -rf {stale}"
    with ThreadPoolExecutor() as threads:
        list(threads.map(machines.run, (1, 2, 3), [stop] * 3))
    for number in (1, 2, 3):
        machines.cut_power(number)
    (machines.directory / "root.pem").rename(machines.directory / "saved.pem")
    names = ["machine1", "machine2", "machine3", "mysite", "key", "key.pub", "known_hosts", "saved.pem"]
    run(*_TAR, "--create", "--file", archive, *names, cwd=machines.directory)


def load(machines: Machines, archive: Path) -> None:
    run(*_TAR, "--extract", "--file", archive, cwd=machines.directory)
    with (machines.directory / "root.pem").open("a") as trusted:
        trusted.write((machines.directory / "saved.pem").read_text())


def turn_on(machines: Machines) -> None:
    """Boot the saved machines, and wait until each one serves its own visitors."""
    machines.boot(1, 2, 3)
    for number in (1, 2, 3):
        machines.wait_for(number, "sleep 0.3; grep -qs ^serving /run/litefs-site/server")
    wait_for_problems(machines, 1)
    wait_until(lambda: all(f'"web{it}"' in request(machines, it)[1] for it in (1, 2, 3)), "each machine serves")
