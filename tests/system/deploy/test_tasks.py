"""Tasks and timers under the real systemd."""

import pytest

from tests.support.machine import wait_until
from tests.system.deploy.machines import Machines
from tests.system.deploy.project import DOMAIN, Project, visitors
from tests.system.deploy.saved_site import texts

SETTINGS = "litefs_settings.py"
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


def start_task(machines: Machines, name: str, seconds: int) -> None:
    machines.run(1, f"cd /var/tmp; echo {name} {seconds} > new; chown litefs-site new; mv new task")
    wait_until(lambda: machines.ssh(1, "test -e /var/tmp/task").returncode != 0, "the task has begun")


@pytest.mark.exhaustive
def test_a_restart_and_a_deploy_let_a_task_finish(project: Project, machines: Machines) -> None:
    """Each task needs longer than the time after which systemd or the deploy kills a process."""
    machines.preinstall()
    machines.boot(1)
    machines.set_hosts({DOMAIN: [1]})
    project.write("guestbook/management/commands/work.py", WORKER)
    project.deploy(DOMAIN, "root@10.0.0.1", "--no-copy-data")
    jobs = {"WORKERS": ["python manage.py work"], "SCHEDULE": {"clearsessions": "*:*:0/20"}}
    project.append(SETTINGS, f"LITEFS_DEPLOY |= {jobs!r}")
    project.deploy()

    start_task(machines, "restart", 45)
    project.deploy("restart", "web1", "--noinput")
    assert "restart" in texts(machines, 1)

    project.append("guestbook/models.py", "    stars = models.IntegerField(default=3)")
    project.manage("makemigrations")
    start_task(machines, "migration", 100)
    with visitors(machines, 1) as visits:
        assert project.deploy().endswith("Healthy.\n")
    assert visits.failures == []
    assert "migration" in texts(machines, 1)

    project.next_release()
    start_task(machines, "code", 80)
    assert project.deploy().endswith("Healthy.\n")
    assert "code" in texts(machines, 1)
    assert machines.run(1, "cat /var/lib/litefs-site/scheduled/*").split() == ["1", "success", "0"]
