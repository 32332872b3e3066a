"""A site without a backup returns to the copies that its machines keep."""

import re
import time

import pytest

from tests.support.machine import wait_until
from tests.system.deploy.machines import Machines
from tests.system.deploy.project import Project, request, visitors
from tests.system.deploy.saved_site import FIRST, MODELS, add_data_and_secrets, page, primary, texts

COPIES = "/var/lib/litefs-site/copies"
UPLOAD = "/srv/litefs-site/current/run cat media/a.txt"
APPROVAL = ("--noinput", "--accept-data-loss")


@pytest.mark.exhaustive
def test_restores_without_a_backup(project: Project, machines: Machines) -> None:
    machines.boot(1, 2, 3)
    add_data_and_secrets(project)
    project.deploy(*FIRST, "--copy-data", "--noinput")

    def has_daily_copies() -> bool:
        time.sleep(3)
        return all("daily" in machines.ssh(number, f"ls {COPIES}").stdout for number in (1, 2, 3))

    with visitors(machines, 1) as visits:
        wait_until(has_daily_copies, "each machine has a daily copy", timeout=300)
    assert not visits.failures
    replica = 1 + primary(machines) % 3
    daily = machines.run(replica, f"ls {COPIES}").strip()
    assert not machines.run(replica, f"find {COPIES} -perm /077 -not -name .lock").strip()

    project.next_release()
    project.replace(MODELS, '    note = models.TextField(default="")\n', "")
    project.manage("makemigrations", "--name=no_note")
    request(machines, 1, text="before the migration")
    assert "--accept-data-loss" in project.deploy("--noinput", code=1)
    assert "before-migration" not in project.deploy("restore")
    output = project.deploy(*APPROVAL)
    assert "may lack the last writes" not in output
    (before_migration,) = re.findall(r"litefs_deploy restore (\S+)`", output)
    assert sum(before_migration in machines.run(number, f"ls {COPIES}") for number in (1, 2, 3)) == 2
    request(machines, 1, text="after the migration")
    assert {daily, before_migration} <= set(project.deploy("restore").split())

    assert "--accept-data-loss" in project.deploy("restore", before_migration, "--noinput", code=1)
    output = project.deploy("restore", before_migration, *APPROVAL)
    assert output.endswith("Healthy.\n")
    assert "first deploy code with the migrations guestbook.0002_no_note" in output
    assert (page(machines, 1)["release"], texts(machines, 2)[-1]) == (1, "before the migration")
    assert "already restored" in project.deploy("restore", before_migration, *APPROVAL, code=1)

    machines.run(1, "/srv/litefs-site/current/run rm media/a.txt")
    output = project.deploy("restore", daily, *APPROVAL)
    assert "before the migration" not in texts(machines, 3)
    assert machines.run(3, UPLOAD).strip() == "an upload"

    (undo,) = re.findall(r"To undo this restore, and all writes after it, run: .* restore (\S+)", output)
    assert project.deploy("restore", undo, *APPROVAL).endswith("Healthy.\n")
    assert texts(machines, 1)[-1] == "before the migration"
    assert machines.ssh(2, UPLOAD).returncode != 0
