"""What happens to a site in its first year, each with one command, while visitors write."""

import json
import re
import shutil
import sqlite3
import time
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.support.machine import wait_until
from tests.support.name_server import TOKEN
from tests.system.deploy.machines import COMPUTER, SYSTEM, Machines, debian_mirror
from tests.system.deploy.project import BY_NAME, DOMAIN, Project, request, visitors
from tests.system.deploy.saved_site import FIRST, MODELS, page, texts, turn_on
from tests.system.deploy.test_dns import start_name_server, wait_for_records

SETTINGS = "litefs_settings.py"
UPLOAD = "import io; Entry.picture.field.storage.save('a.txt', io.BytesIO(b'an upload'))"
# Installs version 1 of a package, and offers version 2.
OFFER_UPDATE = r"""
mkdir -p /var/updates/p/DEBIAN; cd /var/updates
for version in 1 2; do
    printf 'Package: p\nVersion: %s\nArchitecture: all\nMaintainer: p\nDescription: p\n' $version > p/DEBIAN/control
    dpkg-deb --build p p.deb
    [ $version = 2 ] || dpkg --install p.deb
done
{ cat p/DEBIAN/control; echo "Filename: ./p.deb"; echo "Size: $(stat -c %s p.deb)"; } > Packages
echo "SHA256: $(sha256sum < p.deb | cut -d ' ' -f 1)" >> Packages
echo 'deb [trusted=yes] file:/var/updates ./' >> /etc/apt/sources.list
"""


def texts_in(path: Path) -> list[str]:
    with closing(sqlite3.connect(path)) as connection:
        return [text for (text,) in connection.execute("SELECT text FROM guestbook_entry")]


def primary(machines: Machines) -> str:
    return str(json.loads(request(machines, BY_NAME, text="where")[1])["node"])


def passed_second() -> str:
    """Return a second that has just ended."""
    second = int(time.time())
    wait_until(lambda: time.time() > second + 1.1, "the second has ended")
    return datetime.fromtimestamp(second, UTC).isoformat(" ")


@pytest.mark.exhaustive
@pytest.mark.parametrize("more_debs", [["sqlite3"]])
def test_first_year(project: Project, machines: Machines) -> None:
    deploy_first(project, machines)
    with visitors(machines, BY_NAME) as visits:
        for step in (get_the_data, use_one_node, update, add_and_remove_machines):
            step(project, machines)
    assert visits.failures == []
    with visitors(machines, BY_NAME):
        change_the_lease(project, machines)
    undo_a_migration(project, machines)
    lose_the_majority(project, machines)


def deploy_first(project: Project, machines: Machines) -> None:
    start_name_server(machines)
    machines.preinstall()
    machines.boot(1, 2, 3)
    project.write(".env.production", f"LITEFS_DNS_DDNS_SERVER={COMPUTER}\nLITEFS_DNS_AUTH_TOKEN={TOKEN}\n")
    project.deploy(*FIRST, "--dns=ddns", "--backup=file:///shared", "--no-copy-data", "--noinput")
    project.append(SETTINGS, 'LITEFS_DEPLOY["DNS_TTL"] = 2')
    project.deploy()
    key = project.deploy("secret-key").splitlines()[-1]
    assert key in machines.run(2, "cat /etc/litefs-site/secrets")
    assert f"SECRET_KEY={key}\n" in (project.path / ".env.production").read_text()
    project.deploy("manage", "shell", f"--command={UPLOAD}")


def get_the_data(project: Project, machines: Machines) -> None:
    saved = texts(machines)
    target = machines.directory / "downloaded"
    project.deploy("download", str(target))
    assert set(saved) <= set(texts_in(target / "db.sqlite3"))
    assert (target / "media/a.txt").read_text() == "an upload"
    assert "already exists" in project.deploy("download", str(target), code=1)

    project.manage("migrate", "--verbosity=0")
    project.manage("shell", "--command=Entry.objects.create(text='local')")
    project.write("media/a.txt", "local")
    project.deploy("download", answers="n\n", code=1)
    project.deploy("download", answers="y\n")
    assert set(saved) <= set(texts_in(project.path / "db.sqlite3"))
    assert [texts_in(path) for path in project.path.glob("db.before-*.sqlite3")] == [["local"]]
    assert sorted(path.read_text() for path in project.path.glob("media/*")) == ["an upload", "local"]


def select_log_lines(project: Project) -> None:
    def lines(*options: str) -> list[str]:
        return re.findall(r"(?m)^\S+ \S+ web2 .*", project.deploy("logs", "web2", *options))

    whole = lines("--since=1d")
    until = whole[len(whole) // 2].partition(" web2 ")[0]
    expected = [line for line in whole if line.partition(" web2 ")[0] <= until][-3:]
    assert lines("--since=1d", "--until", until, "--lines=3") == expected


def use_one_node(project: Project, machines: Machines) -> None:
    for name in ("web2", "web3"):
        assert f"{name} (here)" in project.deploy("manage", "--node", name, "litefs_status")
    assert "42" in project.deploy("manage", "dbshell", answers="SELECT 6 * 7;")
    assert set(re.findall(r"(?m)^\S+ \S+ (web\d) ", project.deploy("logs", "web2"))) == {"web2"}
    select_log_lines(project)
    name = primary(machines)
    project.deploy("stop", name)
    assert request(machines, int(name[-1]), text="passed on")[0] == 200
    assert machines.ssh(int(name[-1]), "systemctl is-active litefs-site").stdout == "inactive\n"
    assert f"Run `litefs_deploy restart {name}`." in project.deploy("status", code=1)
    assert "cannot save anything" in project.deploy("stop", primary(machines), answers="n\n", code=1)
    assert project.deploy("restart", name).endswith("Healthy.\n")


def update(project: Project, machines: Machines) -> None:
    wait_for_records(machines, 1, 2, 3, names=[DOMAIN])
    for number in (1, 2, 3):
        machines.run(number, OFFER_UPDATE)
    boots = [machines.run(number, "cat /proc/sys/kernel/random/boot_id") for number in (1, 2, 3)]
    assert project.deploy("upgrade-os").endswith("Healthy.\n")
    for number in (1, 2, 3):
        assert machines.run(number, "cat /proc/sys/kernel/random/boot_id") not in boots
        assert machines.run(number, "dpkg-query --show p").split() == ["p", "2"]
    assert "The machines have all updates." in project.deploy("upgrade-os")


def add_and_remove_machines(project: Project, machines: Machines) -> None:
    machines.boot(4)
    project.replace(SETTINGS, '"root@10.0.0.3",', '"root@10.0.0.3",\n        "web4": "root@10.0.0.4",')
    project.append(SETTINGS, 'LITEFS["NODES"]["web4"]["PRIORITY"] = 0')
    project.deploy()
    project.next_release()
    project.deploy()
    assert page(machines, 4)["entry"] == "web4"
    assert project.deploy("manage", "litefs_members").split()[-3:] == ["web1", "web2", "web3"]
    project.deploy("manage", "litefs_members", "--add=web4")

    deployed = project.release
    older = (project.path / SETTINGS).read_text()
    project.next_release()
    assert project.deploy("remove", "web4", answers="y\n").endswith("Healthy.\n")
    assert page(machines, 1)["release"] == deployed
    assert "web4" not in (project.path / SETTINGS).read_text() + project.deploy("manage", "litefs_members")
    wait_for_records(machines, 1, 2, 3, names=[DOMAIN])
    newer = (project.path / SETTINGS).read_text()
    project.write(SETTINGS, older)
    assert "web4 (root@10.0.0.4) was removed from the site" in project.deploy(code=1)
    project.write(SETTINGS, newer)


def change_the_lease(project: Project, machines: Machines) -> None:
    project.append(SETTINGS, 'LITEFS["LEASE_TTL"] = 4')
    assert "Restarting all nodes at once" in project.deploy()
    assert request(machines, BY_NAME, text="longer lease")[0] == 200


def undo_a_migration(project: Project, machines: Machines) -> None:
    saved = texts(machines)
    moment = passed_second()
    release = project.release
    project.replace(MODELS, '    note = models.TextField(default="")\n', "")
    project.manage("makemigrations")
    project.next_release()
    project.deploy("--noinput", "--accept-data-loss")
    assert request(machines, BY_NAME, text="later")[0] == 200
    assert "'2999-01-01 00:00' is in the future" in project.deploy("restore", "2999-01-01 00:00", code=1)
    output = project.deploy("restore", moment, answers="y\n")
    assert output.endswith("Healthy.\n")
    assert [(texts(machines, it), page(machines, it)["release"]) for it in (1, 2, 3)] == [(saved, release)] * 3
    ((number, kept),) = re.findall(r"(?s)present data on web(\d).*?The old content is kept in (\S+)\.\n", output)
    assert machines.run(int(number), f"grep --count --text later {kept}") != "0\n"


def lose_the_majority(project: Project, machines: Machines) -> None:
    first = int(primary(machines)[-1])
    survivor = first % 3 + 1
    saved = texts(machines, first)
    wait_until(lambda: texts(machines, survivor) == saved, "it has all writes")
    for number in {1, 2, 3} - {survivor}:
        machines.cut_power(number)
    assert "lost for good, run `litefs_deploy abandon-lost`" in project.deploy("status", code=1)
    assert "If they are lost for good, run `litefs_deploy abandon-lost`." in project.deploy(code=1)
    older = (project.path / SETTINGS).read_text()
    deployed = page(machines, survivor)["release"]
    project.append("mysite/urls.py", "half a line (")
    assert project.deploy("abandon-lost", answers="y\n").endswith("Healthy.\n")
    assert page(machines, survivor)["release"] == deployed
    assert request(machines, survivor, text="alone")[0] == 200
    assert texts(machines, survivor) == [*saved, "alone"]
    assert "--bootstrap" not in machines.run(survivor, "ps -eww -o args")
    machines.boot(*({1, 2, 3} - {survivor}))
    project.write(SETTINGS, older)
    project.replace("mysite/urls.py", "half a line (", "")
    assert project.deploy(code=1).count("was removed from the site") == 2
    assert request(machines, survivor, text="still alone")[0] == 200


@pytest.mark.exhaustive
def test_recovery_with_obstacles(deployed: Project, machines: Machines) -> None:
    """The survivor has missed a deploy, the others get new addresses, and the first attempts fail."""
    turn_on(machines)
    first = deployed.release
    assert request(machines, 1, text="kept")[0] == 200
    wait_until(lambda: texts(machines, 3) == ["local", "kept"], "it has the write")
    machines.cut_power(3)
    deployed.next_release()
    deployed.deploy(code=1)
    machines.boot(3)
    wait_until(lambda: "outdated" in machines.ssh(3, "cat /run/litefs-site/server").stdout, "it has noticed that")
    for number in (1, 2):
        machines.cut_power(number)
    machines.boot(4, 5)
    machines.set_hosts({DOMAIN: [3, 4, 5]})
    deployed.replace(SETTINGS, "root@10.0.0.1", "root@10.0.0.4")
    assert "Give web2 the address of a new machine" in deployed.deploy("abandon-lost", code=1)

    deployed.replace(SETTINGS, "admin@10.0.0.2", "root@10.0.0.5")
    deployed.replace(MODELS, '    note = models.TextField(default="")\n', "")
    deployed.manage("makemigrations", "--name=no_note")
    with deployed.interrupted("abandon-lost", "--accept-data-loss"):
        machines.wait_for(3, "test -e /srv/litefs-site/unswitched")
    for number in (3, 4, 5):
        machines.wait_for(number, "flock -n /run/litefs-deploy/lock true")
    assert deployed.deploy("abandon-lost", "--noinput", "--accept-data-loss").endswith("Healthy.\n")
    assert page(machines, 4)["release"] == first
    (deployed.path / "guestbook/migrations/0002_no_note.py").unlink()
    deployed.append(MODELS, '    note = models.TextField(default="")')
    deployed.next_release()
    assert deployed.deploy().endswith("Healthy.\n")
    assert request(machines, 4, text="again")[0] == 200
    wait_until(lambda: texts(machines, 5) == ["local", "kept", "again"], "the new machines have the data")
    assert f"RELEASE = {first}" in machines.run(3, "cat /srv/litefs-site/previous/site/mysite/urls.py")


@pytest.mark.exhaustive
@pytest.mark.parametrize("debian", [12])
def test_a_newer_debian_leaves_the_site_alone(project: Project, machines: Machines) -> None:
    machines.builders.clear()
    machines.boot(1)
    machines.set_hosts({DOMAIN: [1]})
    project.deploy(DOMAIN, "admin@10.0.0.1", "--no-copy-data")
    assert request(machines, 1, text="kept")[0] == 200
    packages = ("python3-venv", "curl", "caddy", "?priority(required)", "?priority(important)", *SYSTEM)
    shutil.copytree(debian_mirror("python", *packages, debian=13), machines.wheels / "13")
    machines.run(1, "echo 'deb [trusted=yes] file:/mirror/wheels/13 ./' > /etc/apt/sources.list; apt-get update")
    machines.run(1, "DEBIAN_FRONTEND=noninteractive apt-get full-upgrade --yes -o Dpkg::Options::=--force-confold")
    machines.run(1, "systemctl restart litefs-site")
    wait_until(lambda: request(machines, 1, text="again")[0] == 200, "it serves without a deploy")
    assert texts(machines, 1) == ["kept", "again"]
    project.deploy("--update-requirements")
    assert "Installing" not in project.deploy()


@pytest.mark.exhaustive
@pytest.mark.parametrize("more_debs", [["rust-coreutils", "sudo-rs", "apparmor"]])
def test_programs_of_newer_ubuntu_and_a_node_that_does_not_start(project: Project, machines: Machines) -> None:
    machines.boot(1)
    machines.set_hosts({DOMAIN: [1]})
    machines.run(1, "apt-get update; apt-get install --yes --no-install-recommends rust-coreutils sudo-rs apparmor")
    machines.run(1, "ln -s /usr/lib/cargo/bin/coreutils/* /usr/local/bin; ln -s /usr/bin/sudo-rs /usr/local/bin/sudo")
    machines.run(1, "readlink -f $(command -v install) | grep coreutils; sudo --version 2>&1 | grep sudo-rs")
    profile = "profile fusermount3 /usr/bin/fusermount3 {\n  include if exists <local/fusermount3>\n}\n"
    machines.run(1, "cat > /etc/apparmor.d/fusermount3", input=profile)
    project.append("mysite/settings.py", "import os; assert not os.path.exists('/var/tmp/broken')")
    project.deploy(DOMAIN, "admin@10.0.0.1", "--no-copy-data")
    parsed = machines.run(1, "apparmor_parser --skip-kernel-load --skip-cache --preprocess /etc/apparmor.d/fusermount3")
    assert "/var/lib/litefs-site/" in parsed
    machines.run(1, "apparmor_parser --skip-kernel-load --skip-cache /etc/apparmor.d/fusermount3")

    machines.run(1, "touch /var/tmp/broken; systemctl restart litefs-site")
    project.replace("mysite/settings.py", "assert not os.path", "os.path")
    assert "starts with release" in project.deploy()
    assert request(machines, 1, text="again")[0] == 200
