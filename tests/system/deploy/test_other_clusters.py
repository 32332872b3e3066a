"""One machine that grows to three, a witness, and the loss of all machines."""

import json
import re
import shlex

import pytest

from tests.support.machine import wait_until
from tests.system.deploy.machines import Machines
from tests.system.deploy.project import DOMAIN, Project, alert_variables, received, request, visitors
from tests.system.deploy.saved_site import texts
from tests.system.deploy.test_first_year import passed_second, texts_in
from tests.unit.deploy.packing.test_commits import commit_all

SETTINGS = "litefs_settings.py"
WORKER = """
import sys, time
from django.core.management.base import BaseCommand
from guestbook.models import Entry

class Command(BaseCommand):
    def add_arguments(self, parser):
        parser.add_argument("text")
        parser.add_argument("--forever", action="store_true")

    def handle(self, text, forever, **options):
        Entry.objects.create(text=text)
        time.sleep(1e6 if forever else 0)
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


@pytest.mark.exhaustive
def test_asgi_from_one_machine_to_three(project: Project, machines: Machines) -> None:
    machines.preinstall()
    machines.boot(1, 2, 3)
    machines.set_hosts({DOMAIN: [1]})
    project.append("mysite/settings.py", 'ASGI_APPLICATION = "mysite.asgi.application"')
    project.write("guestbook/management/commands/note.py", WORKER)
    (project.path / "requirements.txt").unlink()
    project.write("pyproject.toml", '[project]\nname = "mysite"\ndependencies = ["django>=5.2", "litefs-django"]\n')
    assert "starts with an empty database" in project.deploy(DOMAIN, "root@10.0.0.1", "--no-copy-data")
    assert "uvicorn" in machines.run(1, "journalctl --unit=litefs-site; ls /srv/litefs-site/current/venv/bin")
    with visitors(machines, 1) as visits:
        odd = """50% of $HOME "é" \\n ;"""
        jobs = {"WORKERS": ["python manage.py note worker --forever"], "SCHEDULE": {f"note '{odd}'": "*:*:0/5"}}
        project.append(SETTINGS, f"LITEFS_DEPLOY |= {jobs!r}")
        project.append("guestbook/models.py", "    stars = models.IntegerField(default=3)")
        project.manage("makemigrations")
        project.write(".env.production", "API_KEY=new\n")
        assert "Restarting web1" in project.deploy()
        wait_until(lambda: {"worker", odd} <= set(texts(machines, 1)), "the worker and the command have run")

        machines.set_hosts({DOMAIN: [1, 2, 3]})
        project.append(SETTINGS, 'LITEFS_DEPLOY["SCHEDULE"] = {}')
        project.replace(
            SETTINGS, '"root@10.0.0.1",', '"root@10.0.0.1", "web2": "root@10.0.0.2", "web3": "root@10.0.0.3",'
        )
        assert project.deploy().endswith("Healthy.\n")
        assert "scheduled" not in machines.run(1, "systemctl list-timers --all; ls /etc/systemd/system")
    assert visits.failures == []
    with visitors(machines, 1, 2, 3) as visits:
        project.append("guestbook/models.py", "    likes = models.IntegerField(null=True)")
        project.manage("makemigrations")
        project.next_release()
        assert "The running release serves during the migrations." in project.deploy()
        assert "unapply" not in project.deploy("rollback")
    assert visits.failures == []
    assert json.loads(request(machines, 3)[1])["client"] == "10.0.0.100"
    assert [machines.ssh(number, "pgrep -cf 'note worke[r]'").stdout for number in (1, 2, 3)].count("1\n") == 1


def lose_the_machine(machines: Machines, *new: int) -> None:
    """The backup is a directory, which is copied to the new machines: they reach no object storage."""
    assert request(machines, 1, text="kept")[0] == 200
    machines.run(1, "systemctl stop litefs-site.socket litefs-site")
    backup = machines.run(1, "tar -c /backup 2> /dev/null | base64")
    machines.cut_power(1)
    for number in new:
        machines.run(number, "base64 -d | tar -x -C /; chmod -R a+rwX /backup", input=backup)
    machines.set_hosts({DOMAIN: new})


def upload(machines: Machines, text: str) -> str:
    """Save an entry with a file that always has the same name. Return the file's URL."""
    status, body = request(machines, 1, "/upload/", text)
    assert status == 200, body
    url: str = json.loads(body)["url"]
    assert request(machines, 1, url) == (200, text)
    return url


def undo_a_mistake(project: Project, machines: Machines) -> None:
    moment = passed_second()
    first_url = upload(machines, "mistake")
    assert first_url.startswith("/media/private/passport.txt?")
    project.deploy("download", str(machines.directory / "data"))
    assert texts_in(machines.directory / "data/db.sqlite3") == ["mistake"]
    assert "Data: as of " in project.deploy("restore", moment, "--dry-run")
    with project.interrupted("restore", moment, "--accept-data-loss"):
        machines.wait_for(1, "test -e /srv/litefs-site/unswitched")
    second_url = upload(machines, "since")
    assert request(machines, 1, first_url)[0] == 404
    assert texts(machines, 1) == ["since"]
    assert f"litefs_deploy restore '{moment}'\n" in project.deploy("status", code=1)
    output = project.deploy("restore", moment)
    assert output.endswith("Healthy.\n")
    assert re.search(r" of 20.* \(commit [0-9a-f]{7} with uncommitted changes\)", output)  # litefs_settings.py
    assert texts(machines, 1) == ["since"]

    (undo,) = re.findall("To undo this restore, and all writes after it, run: manage.py (.*)", output)
    assert project.manage(*shlex.split(undo), answers="y\n").endswith("Healthy.\n")
    assert texts(machines, 1) == ["mistake"]
    assert request(machines, 1, first_url) == (200, "mistake")
    assert request(machines, 1, second_url)[0] == 404


def test_loss_of_all_machines(project: Project, machines: Machines) -> None:
    machines.preinstall()
    machines.boot(1, 2)
    machines.set_hosts({DOMAIN: [1]})
    machines.run(1, "install -d -m 777 /backup")
    project.append("mysite/urls.py", UPLOAD_VIEW)
    commit_all(project.path)
    project.deploy(DOMAIN, "root@10.0.0.1", "--backup=file:///backup", "--no-copy-data")
    machines.run(1, "sed -i '1i printf Welcome' /root/.bashrc")
    undo_a_mistake(project, machines)
    machines.run(1, "sed -i 1d /root/.bashrc")
    key = project.deploy("secret-key").splitlines()[-1]
    assert f"SECRET_KEY={key}\n" in (project.path / ".env.production").read_text()
    (project.path / ".env.production").unlink()
    lose_the_machine(machines, 2)
    project.replace(SETTINGS, "root@10.0.0.1", "root@10.0.0.2")
    project.manage("migrate", "--verbosity=0")
    project.write("media/local.txt", "for development")
    output = project.deploy(DOMAIN, "root@10.0.0.2", "--noinput", "--copy-data", code=1)
    assert "was used with another SECRET_KEY" in output
    assert request(machines, 2)[0] == 0
    project.write(".env.production", f"SECRET_KEY={key}\n")
    output = project.deploy("--noinput", "--copy-data")
    assert "SECRET_KEY" not in output
    assert "Restored db.sqlite3 as it was after its last transaction at " in output
    assert "Restored the database of the uploads" in output
    (project.path / ".env.production").unlink()
    assert key not in project.deploy("get-secrets")
    assert (project.path / ".env.production").read_text() == f"SECRET_KEY={key}\n"
    assert "The site starts with the data of the backup in file:///backup." in output
    assert output.endswith("Healthy.\n")
    assert texts(machines, 2) == ["mistake", "kept"]
    is_stored = "from django.core.files.storage import default_storage as it; print(it.exists('local.txt'))"
    assert project.deploy("manage", "shell", f"--command={is_stored}").endswith("False\n")
    machines.run(2, "touch /var/lib/dpkg/info/caddy.list")  # as after an automatic update
    assert "The site is down while its machine reboots" in project.deploy("upgrade-os", answers="n\n", code=1)
    machines.run(2, "touch /run/systemd/journal/socket")  # as after a reboot
    assert "The machines have all updates." in project.deploy("upgrade-os")


@pytest.mark.exhaustive
def test_witness_and_mistakes_around_the_loss_of_all_machines(project: Project, machines: Machines) -> None:
    machines.builders.clear()
    machines.boot(1, 2, 3)
    machines.later_system = None  # it has Caddy, which a witness must not get
    machines.boot(4)
    machines.set_hosts({DOMAIN: [1]})
    machines.run(1, "install -d -m 777 /backup")
    project.replace("mysite/urls.py", "    last =", "    if 'LITEFS_OFFLINE_PATH' not in os.environ: 1 / 0\n    last =")
    for _ in range(2):
        output = project.deploy(DOMAIN, "root@10.0.0.1", "--backup=file:///backup", "--no-copy-data", code=1)
        assert "ZeroDivisionError" in output
        assert "answers / with the status 500 on web1" in output
    project.replace("mysite/urls.py", "    if 'LITEFS_OFFLINE_PATH' not in os.environ: 1 / 0\n", "")
    project.deploy()
    lose_the_machine(machines, 2, 3)
    project.replace(
        SETTINGS, '"root@10.0.0.1",', '"root@10.0.0.2", "web2": "root@10.0.0.3", "witness": "root@10.0.0.4",'
    )
    project.replace(SETTINGS, '"WITNESSES": []', '"WITNESSES": ["witness"]')
    project.manage("migrate", "--verbosity=0")
    for number in (2, 3):
        machines.run(number, "install -d -m 777 /typo")
    project.replace(SETTINGS, "///backup", "///typo")
    output = project.deploy("--copy-data", "--noinput", code=1)
    assert "have found no backup in file:///typo" in output
    assert f"litefs_deploy {DOMAIN} root@10.0.0.2 root@10.0.0.3 --witness=root@10.0.0.4\n" in output
    assert request(machines, 2)[0] == 0
    project.replace(SETTINGS, "///typo", "///backup")
    output = project.deploy("--copy-data", "--replace-secrets")
    assert "starts with the data of the backup" in output
    assert "the cluster already has data" in output
    assert texts(machines, 2) == texts(machines, 3) == ["kept"]
    assert machines.ssh(4, "command -v caddy").returncode == 1
    with visitors(machines, 2, 3) as visits:
        project.write(".env.production", alert_variables("new"))
        # Each machine has its own copy of the directory, so the next primary could not continue the backup.
        project.replace(SETTINGS, 'LITEFS["BACKUP"]', '# LITEFS["BACKUP"]')
        assert "Restarting witness" in project.deploy()
    assert visits.failures == []
    assert received(machines, "new") == ""
    for number in (2, 3):
        machines.cut_power(number)
    wait_until(lambda: "web1" in received(machines, "new"), "the witness has sent an alert", timeout=240)
