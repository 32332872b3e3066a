"""The limit on Caddy's connections, and a restore to before a release's migrations."""

import pytest

from tests.support.machine import wait_until
from tests.system.deploy.crowd import Crowd
from tests.system.deploy.machines import Machines
from tests.system.deploy.memory import GIGABYTE
from tests.system.deploy.project import DOMAIN, Project, request
from tests.system.deploy.saved_site import FIRST, MODELS, primary

pytestmark = pytest.mark.exhaustive

SEED = """
from django.db import migrations

def add_topic(apps, editor):
    assert apps.get_model("guestbook", "Entry").objects.exists(), "needs an entry"
    apps.get_model("guestbook", "Topic").objects.create()

class Migration(migrations.Migration):
    dependencies = [("guestbook", "0002_topic")]
    operations = [migrations.RunPython(add_topic, migrations.RunPython.noop)]
"""


@pytest.mark.parametrize("memory", [GIGABYTE], ids=["1GB"])
def test_20000_connections(project: Project, machines: Machines) -> None:
    machines.preinstall()
    machines.boot(1, 2, 3)
    assert project.deploy(*FIRST, "--no-copy-data").endswith("Healthy.\n")
    first = primary(machines)
    others = [number for number in (1, 2, 3) if number != first]
    with Crowd(machines) as crowd:
        served, refused = crowd.storm(20_000, first)
        print(f"Served: {served}, refused: {refused}, peak: {machines.memory[first].peak // 10**6} MB")
        assert 4900 <= served <= 5000
        assert served + refused == 20_000
        machines.run(first, "true")
        assert request(machines, others[0], text="forwarded")[0] == 200
        with crowd.arriving(50, "/", first, writes=0.2, seconds=4) as visits:
            wait_until(lambda: len(visits) == 200, "the open connections are used")
        assert {visit.status for visit in visits} == {200}
    wait_until(lambda: request(machines, first)[0] == 200, "it accepts visitors again")
    assert primary(machines) == first
    assert machines.memory[first].oom_kills() == 0
    machines.run(first, "nft flush ruleset; systemctl restart caddy; nft list table inet litefs_connections")


def test_a_restore_to_before_migrations(project: Project, machines: Machines) -> None:
    machines.set_hosts({DOMAIN: [1]})
    machines.preinstall()
    machines.boot(1)
    machines.run(1, "install -d -m 777 /backup")
    project.deploy(DOMAIN, "root@10.0.0.1", "--no-copy-data", "--backup=file:///backup")

    def moment() -> str:
        return machines.run(1, "date --utc '+%F %T+00:00'; sleep 1").strip()

    without_entries = moment()
    assert request(machines, 1, text="first")[0] == 200
    machines.run(1, "sleep 1")
    with_an_entry = moment()
    project.append(MODELS, "\nclass Topic(models.Model):\n    pass")
    project.manage("makemigrations", "--name=topic")
    project.write("guestbook/migrations/0003_general.py", SEED)
    field = '    topic = models.ForeignKey("Topic", models.CASCADE, default=1)\n'
    project.replace(MODELS, "    note = ", f"{field}    note = ")
    project.manage("makemigrations", "--name=entry_topic")
    project.deploy("--noinput")
    project.next_release()  # so that no stored release fits the old data
    project.deploy("--noinput")

    output = project.deploy("restore", without_entries, "--noinput", code=1)
    assert "needs an entry" in output
    assert "The site would not start. Nothing was changed." in output
    assert "first" in request(machines, 1)[1]
    assert project.deploy("restore", with_an_entry, "--noinput", "--accept-data-loss").endswith("Healthy.\n")
    assert request(machines, 1, text="refers to the first topic")[0] == 200
