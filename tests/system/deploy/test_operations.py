"""One site goes through broken releases, `resync`, `shrink`, a new secret and `remove`, while visitors write."""

import re
import shlex

import pytest

from tests.support.machine import wait_until
from tests.system.deploy.machines import Machines
from tests.system.deploy.project import DOMAIN, Project, request, visitors
from tests.system.deploy.saved_site import MANAGE, URLS, database_size, page, primary, texts, turn_on

ALL = (1, 2, 3)
STATE = "/var/lib/litefs-site"
UNUSED = 3_000_000  # bytes
NODE_KEY = "/etc/caddy/litefs-node.pem"


@pytest.mark.exhaustive
def test_operations(deployed: Project, machines: Machines) -> None:
    turn_on(machines)
    with visitors(machines, *ALL) as early:
        fail_in_the_checks(deployed)
        fail_on_one_machine(deployed, machines)
        resync_the_primary(deployed, machines)
        shrink(deployed, machines)
    assert early.failures == []

    # Requests may fail while all nodes restart.
    with visitors(machines, *ALL) as later:
        change_the_secret(deployed, machines)
    saved = {"local", *early.saved, *later.saved}
    wait_until(lambda: all(saved <= set(texts(machines, number)) for number in ALL), "each machine has all writes")

    replica = 3 if primary(machines) == 2 else 2
    with visitors(machines, replica) as last:
        remove_all_but(deployed, machines, replica)
    assert last.failures == []
    stored = texts(machines, replica)
    assert [text for text in (*saved, *last.saved) if stored.count(text) != 1] == []
    assert request(machines, replica, "/static/first.css") == (200, "first")


def fail_in_the_checks(project: Project) -> None:
    project.next_release()
    project.append(URLS, "import forgotten_dependency")
    project.write("forgotten_dependency.py", "")
    project.append(".gitignore", "forgotten_dependency.py")
    output = project.deploy(code=1)
    assert "No module named 'forgotten_dependency'" in output
    assert "Switching" not in output
    project.replace(URLS, "import forgotten_dependency", "")


def fail_on_one_machine(project: Project, machines: Machines) -> None:
    """The release passes the trial. The checkout stays broken, so no later step may ship it."""
    project.append("mysite/wsgi.py", "assert os.environ['NODE'] != 'web2' or 'LITEFS_TRIAL' in os.environ, 'only here'")
    output = project.deploy(code=1)
    assert "AssertionError: only here" in output
    assert "does not start on web2. All machines run release" in output
    assert [page(machines, number)["release"] for number in ALL] == [1, 1, 1]


def resync_the_primary(project: Project, machines: Machines) -> None:
    number = primary(machines)
    saved = texts(machines, number)
    old_file = machines.run(number, f"stat --format=%i {STATE}/litefs/dbs/db.sqlite3/database")
    output = project.deploy("resync", f"web{number}", answers="y\n")
    assert output.endswith("Healthy.\n")
    assert re.search(f"web{number} keeps .* of old data in {STATE}/before_resync", output)
    assert machines.run(number, f"stat --format=%i {STATE}/before_resync/*/dbs/db.sqlite3/database") == old_file
    wait_until(lambda: page(machines, number)["entry"] == f"web{number}", "it serves its own visitors")
    assert texts(machines, number)[: len(saved)] == saved


def shrink(project: Project, machines: Machines) -> None:
    first = primary(machines)
    code = f"Group.objects.create(name='x' * {UNUSED}).delete()"
    machines.run(first, f"{MANAGE} shell --command {shlex.quote(code)}")
    # On the primary, the new pages may still be in the WAL.
    replicas = [number for number in ALL if number != first]
    wait_until(lambda: all(database_size(machines, it) > UNUSED for it in replicas), "the database has grown")
    output = project.deploy("shrink", answers="y\n")
    assert "has shrunk" in output
    assert output.endswith("Healthy.\n")
    assert max(database_size(machines, number) for number in ALL) < UNUSED / 3


def change_the_secret(project: Project, machines: Machines) -> None:
    """The first attempt is killed when the machines have stored the secret."""

    def is_accepted(key: str) -> bool:
        command = f"curl --silent --insecure --cert {key} https://web1.litefs.internal:20205/"
        return machines.ssh(2, command).returncode == 0

    def secrets() -> set[str]:
        return {machines.run(number, "grep LITEFS_SECRET /etc/litefs-site/secrets") for number in ALL}

    (old_secret,) = secrets()
    machines.run(2, f"cp {NODE_KEY} /root/old.pem")
    assert is_accepted("/root/old.pem")
    with project.start("litefs_deploy", "change-cluster-secret", "--noinput") as process:
        assert process.stdout is not None
        next(line for line in process.stdout if line.startswith("Storing"))
        process.kill()
    for number in ALL:
        machines.wait_for(number, "flock -n /run/litefs-deploy/lock true")
    assert "manage.py litefs_deploy change-cluster-secret" in project.deploy(code=1)
    assert project.deploy("change-cluster-secret").endswith("Healthy.\n")
    (new_secret,) = secrets()
    assert new_secret != old_secret
    assert is_accepted(NODE_KEY)
    assert not is_accepted("/root/old.pem")


def remove_all_but(project: Project, machines: Machines, kept: int) -> None:
    removed = [number for number in ALL if number != kept]
    names = [f"web{number}" for number in removed]
    assert "Two machines tolerate no failure" in project.deploy("remove", names[0], code=1)
    assert project.deploy("remove", *names, answers="y\n").endswith("Healthy, except for the DNS records.\n")
    assert project.deploy("status", code=1).count("Remove that A record.") == 2
    machines.set_hosts({DOMAIN: [kept]})
    assert re.findall(r"web\d", (project.path / "litefs_settings.py").read_text()) == [f"web{kept}"]
    assert machines.run(kept, f"{MANAGE} litefs_members").split() == [f"web{kept}"]
    for number in removed:
        assert machines.ssh(number, "systemctl is-active litefs-site").stdout == "inactive\n"
        machines.cut_power(number)
    assert page(machines, kept)["release"] == 1
