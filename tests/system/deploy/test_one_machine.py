"""A site with tasks, files and a log on one bare machine, which has the programs of Ubuntu 26.04. Then it is lost."""

import re
import shutil

import pytest

from tests.support.caddy import CADDY_VERSION
from tests.support.machine import wait_until
from tests.system.deploy import refusals, updates
from tests.system.deploy.guestbook import (
    APPROVAL,
    as_site,
    move_the_backup,
    node_process,
    passed_second,
    releases,
    texts,
)
from tests.system.deploy.machines import (
    Machines,
    cached_wheels,
)
from tests.system.deploy.project import (
    DOMAIN,
    MODELS,
    SETTINGS,
    URLS,
    Project,
    alert_variables,
    received,
    request,
    visitors,
)
from tests.system.deploy.story import tell
from tests.unit.deploy.packages import wheel

BROKEN_ADMIN = "admin.site.get_app_list = lambda request: [1 / 0] if request.user.is_staff else []"
OWN_SETTINGS = """
INSTALLED_APPS += ["huey.contrib.djhuey"]
HUEY = {"huey_class": "huey.SqliteHuey", "filename": BASE_DIR / "huey.db", "immediate": False}
EXPORTS = BASE_DIR / "exports"
LOGGING = {"version": 1, "disable_existing_loggers": False, "loggers": {"guestbook": {"handlers": ["file"]}}}
LOGGING["handlers"] = {"file": {"class": "logging.FileHandler", "filename": BASE_DIR / "logs/site.log", "delay": True}}
CRONJOBS = [("* * * * *", "guestbook.tasks.export", ["scheduled"])]
"""

TASKS = """
import logging
from django.conf import settings
from huey.contrib.djhuey import task

@task()
def export(name):
    logging.getLogger("guestbook").warning(name)
    (settings.EXPORTS / name).touch()
"""
# It takes a task as litefs_worker does, whenever /var/tmp/task exists. SIGTERM would end it at once.
WORKER = """
import pathlib, time
from django.core.management.base import BaseCommand
from guestbook.models import Entry
from litefs_django.worker_crashes import running_task

class Command(BaseCommand):
    def handle(self, **options):
        task = pathlib.Path("/var/tmp/task")
        while True:
            with running_task() as may_start:
                if may_start and task.exists():
                    name, seconds = task.read_text().split()
                    task.unlink()
                    time.sleep(int(seconds))
                    Entry.objects.create(text=name)
            time.sleep(0.1)
"""
WRITING_VIEW = """
from django.conf import settings

def write(request, name):
    (settings.BASE_DIR / name).parent.mkdir(parents=True, exist_ok=True)
    (settings.BASE_DIR / name).write_text(name)
    return JsonResponse({})

urlpatterns.append(path("write/<path:name>", write))
"""
SEED = """
from django.db import migrations

def add_topic(apps, editor):
    assert apps.get_model("guestbook", "Entry").objects.exists(), "needs an entry"
    apps.get_model("guestbook", "Topic").objects.create()

class Migration(migrations.Migration):
    dependencies = [("guestbook", "0002_topic")]
    operations = [migrations.RunPython(add_topic, migrations.RunPython.noop)]
"""
WRITING_OPERATION = """
import ctypes
def count(*arguments):
    ctypes.CDLL(None).system(b"echo C >> data/runs")
    with open("data/runs", "a") as file:
        file.write("Python")
Migration.operations.append(migrations.RunPython(count, count))
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("more_debs", [["apparmor", "rust-coreutils", "sudo-rs", "unattended-upgrades"]], ids=["rust"])
def test_one_machine(project: Project) -> None:
    tell(
        project,
        refusals.refuse_mistakes,
        install_other_programs,
        updates.refuse_a_repository_without_signature,
        deploy_a_broken_admin,
        deploy_first,
        deploy_more_settings,
        let_a_task_finish_before_a_restart,
        let_a_task_finish_before_a_migration,
        let_a_task_finish_before_new_code,
        restore_to_before_the_migration,
        write_into_the_release,
        update_the_requirements,
        updates.let_the_machine_update_itself,
        updates.reboot_for_the_updates,
        repair_a_node_without_a_firewall,
        rebuild_with_a_witness,
        hear_from_the_witness,
    )


def install_other_programs(project: Project, machines: Machines) -> None:
    machines.boot(1)
    machines.run(1, "apt-get update; apt-get install --yes --no-install-recommends rust-coreutils sudo-rs apparmor")
    machines.run(1, "ln -s /usr/lib/cargo/bin/coreutils/* /usr/local/bin; ln -s /usr/bin/sudo-rs /usr/local/bin/sudo")
    machines.run(1, "readlink -f $(command -v install) | grep coreutils; sudo --version 2>&1 | grep sudo-rs")
    profile = "profile fusermount3 /usr/bin/fusermount3 {\n  include if exists <local/fusermount3>\n}\n"
    machines.run(1, "cat > /etc/apparmor.d/fusermount3; install -d -m 777 /backup", input=profile)

    shutil.copytree(cached_wheels("huey", debian=13), machines.wheels, dirs_exist_ok=True)
    wheel(machines.wheels, "addon", 1)
    project.append("requirements.txt", "huey\naddon\n--extra-index-url https://user:hunter2@127.0.0.1/simple")
    project.append(".gitignore", "huey.db*")
    project.append("mysite/settings.py", f'{OWN_SETTINGS}TIME_ZONE = "US/Eastern"')
    project.write("guestbook/tasks.py", TASKS)
    project.manage("migrate", "--verbosity=0")
    project.manage("shell", "--command=Entry.objects.create(text='first')")


def deploy_a_broken_admin(project: Project, machines: Machines) -> None:
    project.append(URLS, BROKEN_ADMIN)
    output = project.deploy(*updates.FIRST, code=1)
    assert f"https://{DOMAIN}/admin/" in output
    assert "ZeroDivisionError" in output
    assert request(machines, 1)[0] != 200
    project.replace(URLS, BROKEN_ADMIN, "")


def deploy_first(project: Project, machines: Machines) -> None:
    """The owner has written no line for the tasks, the files and the log. The data is newer than at the last try."""
    project.manage("shell", "--command=Entry.objects.create(text='second')")
    project.deploy_healthy(*updates.FIRST)
    assert texts(machines, 1) == ["first", "second"]
    assert project.deploy("manage", "shell", "--command=print(User.objects.count())").endswith("\n0\n")
    key = as_site(machines, 1, "printf $SECRET_KEY")
    assert f"SECRET_KEY={key}\n" in (project.path / ".env.production").read_text()
    wait_until(lambda: as_site(machines, 1, "ls exports").split() == ["scheduled"], "the job has run", timeout=120)

    search = "grep -rls hunter2 /srv /etc /tmp /var/tmp /var/log /var/lib/litefs-site --exclude-dir=pythons"
    assert "/venvs/" in machines.ssh(1, search).stdout
    assert machines.ssh(1, f"cd /; sudo -u nobody {search}").stdout == ""
    parser = "apparmor_parser --skip-kernel-load --skip-cache"
    assert "/var/lib/litefs-site/" in machines.run(1, f"{parser} --preprocess /etc/apparmor.d/fusermount3")
    machines.run(1, f"{parser} /etc/apparmor.d/fusermount3")

    before = node_process(machines, 1), machines.run(1, "readlink /srv/litefs-site/current")
    project.deploy_healthy()
    assert (node_process(machines, 1), machines.run(1, "readlink /srv/litefs-site/current")) == before


def deploy_more_settings(project: Project, machines: Machines) -> None:
    """The index has a newer version of a package by now."""
    venv = machines.run(1, "readlink /srv/litefs-site/current/venv")
    wheel(machines.wheels, "addon", 2)
    project.write("guestbook/management/commands/work.py", WORKER)
    project.append(URLS, WRITING_VIEW)
    project.append("mysite/settings.py", '(BASE_DIR / "at_import").mkdir(exist_ok=True)')
    build = ["python manage.py collectstatic --noinput --link", "install -m 600 manage.py built", "test -L data"]
    project.append(SETTINGS, f'LITEFS_DEPLOY["BUILD"] = {build!r}')
    project.append(SETTINGS, 'LITEFS_DEPLOY["DIRECTORIES"] += ["data"]')
    project.append(SETTINGS, 'LITEFS_DEPLOY["WORKERS"] += ["python manage.py work"]')
    project.append(SETTINGS, 'LITEFS_DEPLOY["SCHEDULE"] |= {"check": "2099-01-01 09:00"}')
    assert "2099-01-01 09:00 EST" in project.deploy_healthy()
    assert "2099-01-01 14:00:00 UTC" in machines.run(1, "systemctl list-timers 'litefs-site-*'")
    assert machines.run(1, "readlink /srv/litefs-site/current/venv") == venv
    assert request(machines, 1, "/static/admin/css/base.css")[0] == 200
    assert as_site(machines, 1, "cmp built manage.py; ls exports").split() == ["scheduled"]
    assert "scheduled" in as_site(machines, 1, "cat logs/site.log")


def start_task(machines: Machines, name: str, seconds: int) -> None:
    """Each task needs longer than the time after which systemd or the deploy kills a process."""
    machines.run(1, f"cd /var/tmp; echo {name} {seconds} > new; chown litefs-site new; mv new task")
    machines.wait_for(1, "test ! -e /var/tmp/task")


def let_a_task_finish_before_a_restart(project: Project, machines: Machines) -> None:
    start_task(machines, "restart", 45)
    project.deploy("restart", "web1", "--noinput")
    assert "restart" in texts(machines, 1)


def let_a_task_finish_before_a_migration(project: Project, machines: Machines) -> None:
    project.append(MODELS, "\nclass Topic(models.Model):\n    pass")
    project.manage("makemigrations", "--name=topic")
    project.write("guestbook/migrations/0003_general.py", SEED)
    field = '    topic = models.ForeignKey("Topic", models.CASCADE, default=1)\n'
    project.replace(MODELS, "    note = ", f"{field}    note = ")
    project.manage("makemigrations", "--name=entry_topic")
    (machines.directory / "moment").write_text(passed_second())
    start_task(machines, "migration", 100)
    with visitors(machines, 1) as visits:
        assert "not tried" not in project.deploy_healthy("--noinput")
    assert visits.failures == []
    assert "migration" in texts(machines, 1)


def let_a_task_finish_before_new_code(project: Project, machines: Machines) -> None:
    project.next_release()
    start_task(machines, "code", 80)
    project.deploy_healthy()
    assert "code" in texts(machines, 1)
    assert machines.run(1, "cat /var/lib/litefs-site/scheduled/*").split() == ["1", "success", "0"]


def restore_to_before_the_migration(project: Project, machines: Machines) -> None:
    """No stored release fits the old data, so the running one migrates it."""
    project.deploy_healthy("restore", (machines.directory / "moment").read_text(), *APPROVAL)
    assert releases(machines) == {project.release}
    assert texts(machines, 1) == ["first", "second", "restart"]
    assert request(machines, 1, text="refers to the first topic")[0] == 200


def installed_addons(machines: Machines) -> list[str]:
    return machines.run(1, "cd /srv/litefs-site/current/venv/lib/*/site-packages; ls -d addon*").split()


def write_into_the_release(project: Project, machines: Machines) -> None:
    """It is read-only. This release also has a further package, and a worker that does not exist.

    Its migration writes a file. So it is not tried, and runs once.
    """
    project.append(project.add_column("likes", is_nullable=True), WRITING_OPERATION)
    wheel(machines.wheels, "addon_b", 1)
    project.append("requirements.txt", "addon-b")
    project.append(SETTINGS, """LITEFS_DEPLOY["WORKERS"] += ["sh -c 'touch worker; exec sleep 1d'", "not-installed"]""")
    output = project.deploy("--noinput", code=1)
    assert re.findall(r"Fix \((\S+)\)", output) == ["worker-exits"]
    runs = "/var/lib/litefs-site/directories/data/runs"
    assert runs in output
    assert machines.run(1, f"cat {runs}").split() == ["C", "Python"]
    assert installed_addons(machines) == ["addon-1.dist-info", "addon_b-1.dist-info"]

    assert request(machines, 1, "/write/data/2028/2.txt")[0] == 200
    assert request(machines, 1, "/write/scans/2.txt")[0] == 500
    log = project.deploy("logs", "--since=2m")
    assert "touch: cannot touch 'worker': Permission denied" in log
    (advice,) = re.findall(r"LITEFS_DEPLOY.*scans.*", log)
    project.append(SETTINGS, advice)
    project.replace(SETTINGS, ', "not-installed"', "")
    assert "Cannot write 'manage.py'" in project.deploy("manage", "shell", "--command=open('manage.py', 'a')", code=1)
    output = project.deploy("manage", "dumpdata", "--output=/var/lib/litefs-site/dump.json", code=1)
    assert "the other machines would lack it" in output
    as_site(machines, 1, "mkdir -p ~/.cache; mktemp; touch ../static/a.css; ls __pycache__/manage.*.pyc")


def update_the_requirements(project: Project, machines: Machines) -> None:
    """The settings have the line that the log has advised. The deploy also replaces an earlier Caddy."""
    # A run that is due during one of the next steps' reboots and stops would be lost, and rightly be reported.
    project.append(SETTINGS, 'LITEFS_DEPLOY["SCHEDULE"] = {}')
    updates.offer_an_untested_caddy(machines)
    updates.install_earlier_caddy(machines)
    assert "Updating Caddy on web1" in project.deploy_healthy("--update-requirements")
    assert machines.run(1, updates.INSTALLED_CADDY) == CADDY_VERSION
    assert installed_addons(machines) == ["addon-2.dist-info", "addon_b-1.dist-info"]
    assert request(machines, 1, "/write/scans/2.txt")[0] == 200


def repair_a_node_without_a_firewall(project: Project, machines: Machines) -> None:
    """A node of an earlier release has no firewall. A program that fails stands in for a kernel without nftables.

    Then the node's settings fail, so that only a new release can start it.
    """
    running = releases(machines)
    machines.run(1, "rm -r /etc/systemd/system/litefs-site.service.d; systemctl daemon-reload")
    machines.wait_for(1, "! nft list tables | grep 'litefs_[0-9]'")
    machines.run(1, "ln -s /bin/false /usr/local/sbin/nft")
    release = project.next_release()
    assert "Cannot keep other users away from LiteFS" in project.deploy(code=1)
    assert releases(machines) == running
    machines.run(1, "rm /usr/local/sbin/nft")

    machines.run(1, "echo 1 / 0 >> /srv/litefs-site/current/site/mysite/settings.py; systemctl restart litefs-site")
    project.deploy_healthy()
    assert releases(machines) == {release}
    machines.run(1, "nft list tables | grep 'litefs_[0-9]'")


def rebuild_with_a_witness(project: Project, machines: Machines) -> None:
    """At first, the backup's location has a typo."""
    saved = texts(machines, 1)
    machines.boot(2, 3)
    machines.later_system = None  # it has Caddy, which a witness must not get
    machines.boot(4)
    move_the_backup(machines, 2, 3)
    machines.run(2, "cp --archive /backup/. /shared")  # where each primary can continue it
    project.append(".env.production", alert_variables("old"))
    new = '"root@10.0.0.2", "web2": "root@10.0.0.3", "witness": "root@10.0.0.4",'
    project.replace(SETTINGS, '"admin@10.0.0.1",', new)
    project.replace(SETTINGS, '"WITNESSES": []', '"WITNESSES": ["witness"]')
    project.append(SETTINGS, 'LITEFS_DEPLOY["WORKERS"] = []')
    for number in (2, 3):
        machines.run(number, "install -d -m 777 /typo")
    project.replace(SETTINGS, "///backup", "///typo")
    output = project.deploy("--copy-data", "--noinput", code=1)
    assert "file:///typo" in output
    assert f"litefs_deploy {DOMAIN} root@10.0.0.2 root@10.0.0.3 --witness=root@10.0.0.4\n" in output
    assert request(machines, 2)[0] == 0

    project.replace(SETTINGS, "///typo", "///shared")
    project.deploy("--copy-data", "--replace-secrets", "--noinput")
    assert texts(machines, 2) == texts(machines, 3) == [*saved, "kept"]
    assert as_site(machines, 3, "ls exports").split() == ["scheduled"]
    assert machines.ssh(4, "command -v caddy").returncode == 1


def hear_from_the_witness(project: Project, machines: Machines) -> None:
    """The alerts get another URL. That restarts each node, and needs no other packages."""
    witness = node_process(machines, 4)
    project.replace(".env.production", alert_variables("old"), alert_variables("new"))
    with visitors(machines, 2, 3) as visits:
        project.deploy()
    assert visits.failures == []
    assert node_process(machines, 4) != witness
    assert received(machines, "new") == ""
    for number in (2, 3):
        machines.cut_power(number)
    wait_until(lambda: "web1" in received(machines, "new"), "the witness has sent an alert", timeout=240)
