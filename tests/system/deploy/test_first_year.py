"""What happens to a site without a backup in its first year. The machines manage its DNS records."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.messages import MAY_LACK_WRITES
from tests.system.deploy import dns
from tests.system.deploy.guestbook import (
    ALL,
    APPROVAL,
    as_site,
    primary,
    releases,
    texts,
    texts_in,
    wait_for_problems,
    wait_until_it_serves,
)
from tests.system.deploy.machines import (
    Machines,
)
from tests.system.deploy.project import BY_NAME, MODELS, SETTINGS, URLS, Project, request, visitors
from tests.system.deploy.story import tell

COPIES = "/var/lib/litefs-site/copies"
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


@pytest.mark.exhaustive
@pytest.mark.parametrize("more_debs", [["sqlite3"]], ids=["sqlite3"])
def test_first_year(project: Project) -> None:
    tell(
        project,
        dns.hand_over_the_domain,
        dns.lose_the_primary,
        dns.return_and_get_a_certificate,
        dns.cut_the_primary_off,
        get_the_data,
        read_the_log,
        stop_and_restart_the_primary,
        update_the_primary,
        add_and_remove_a_machine,
        undo_a_migration,
        wait_for_the_daily_copies,
        dns.replace_a_machine,
        lose_the_majority,
        return_to_a_daily_copy,
        turn_the_lost_machines_on,
    )


@contextmanager
def unnoticed(machines: Machines) -> Iterator[None]:
    """Check that no request fails for visitors who look the domain up."""
    with visitors(machines, BY_NAME, BY_NAME) as visits:
        yield
    assert visits.failures == []


def get_the_data(project: Project, machines: Machines) -> None:
    """The download replaces this computer's data, and keeps that."""
    saved = texts(machines)
    project.write("media/a.txt", "local")
    project.deploy("download", answers="n\n", code=1)
    assert texts_in(project.path / "db.sqlite3") == ["local"]
    project.deploy("download", answers="y\n")
    assert texts_in(project.path / "db.sqlite3") == saved
    assert [texts_in(path) for path in project.path.glob("db.before-*.sqlite3")] == [["local"]]
    assert sorted(path.read_text() for path in project.path.glob("media/*")) == ["an upload", "local"]
    assert "42" in project.deploy("manage", "dbshell", answers="SELECT 6 * 7;")


def read_the_log(project: Project, machines: Machines) -> None:
    def lines(*options: str) -> list[str]:
        return re.findall(r"(?m)^\S+ \S+ web\d .*", project.deploy("logs", "--verbosity=2", *options))

    request(machines, 2, "/texts/?token=hunter2")
    plain = project.deploy("logs", "web2", "--since=1d")
    assert re.search(r" web2 request \| GET /texts/\?\.\.\. 200 \d+ ms from 10\.0\.0\.100\n", plain)
    assert "server | release" not in plain

    assert {line.split()[2] for line in lines("--since=1d")} == {"web1", "web2", "web3"}
    whole = lines("web2", "--since=1d")
    assert {line.split()[2] for line in whole} == {"web2"}
    until = whole[len(whole) // 2].partition(" web2 ")[0]
    expected = [line for line in whole if line.partition(" web2 ")[0] <= until][-3:]
    assert lines("web2", "--since=1d", "--until", until, "--lines=3") == expected


def stop_and_restart_the_primary(project: Project, machines: Machines) -> None:
    number = primary(machines)
    other = f"web{number % 3 + 1}"
    assert f"{other} (here)" in project.deploy("manage", "--node", other, "litefs_status")
    with unnoticed(machines):
        project.deploy("stop", f"web{number}")
        assert request(machines, number, text="passed on")[0] == 200
        assert machines.ssh(number, "systemctl is-active litefs-site").stdout == "inactive\n"
        assert f"`litefs_deploy restart web{number}`" in project.deploy("status", code=1)
        assert "cannot save anything" in project.deploy("stop", other, answers="n\n", code=1)
        project.deploy_healthy("restart", f"web{number}")


def update_the_primary(project: Project, machines: Machines) -> None:
    """Only it has an update. The model of the machines shows the order of several."""
    dns.wait_for_records(machines, *ALL)
    number = primary(machines)
    machines.run(number, OFFER_UPDATE)
    boot = machines.run(number, "cat /proc/sys/kernel/random/boot_id")
    with unnoticed(machines):
        project.deploy_healthy("upgrade-os")
    assert machines.run(number, "cat /proc/sys/kernel/random/boot_id") != boot
    assert machines.run(number, "dpkg-query --show p").split() == ["p", "2"]


def add_and_remove_a_machine(project: Project, machines: Machines) -> None:
    """The removal does not ship the checkout's code."""
    machines.boot(4)
    project.replace(SETTINGS, '"root@10.0.0.3",', '"root@10.0.0.3",\n        "web4": "root@10.0.0.4",')
    project.append(SETTINGS, 'LITEFS["NODES"]["web4"]["PRIORITY"] = 0')
    with unnoticed(machines):
        project.deploy()
        wait_until_it_serves(machines, 4)
        assert project.deploy("manage", "litefs_members").split()[-3:] == ["web1", "web2", "web3"]
        project.deploy("manage", "litefs_members", "--add=web4")
        deployed = project.release
        project.next_release()
        project.deploy_healthy("remove", "web4", answers="y\n")
    assert releases(machines, *ALL) == {deployed}
    assert "web4" not in (project.path / SETTINGS).read_text() + project.deploy("manage", "litefs_members")
    dns.wait_for_records(machines, *ALL)
    machines.cut_power(4)


def undo_a_migration(project: Project, machines: Machines) -> None:
    """The migration deletes a column. The machines have kept a copy from before it."""
    (deployed,) = releases(machines)
    project.next_release()
    project.replace(MODELS, '    note = models.TextField(default="")\n', "")
    project.manage("makemigrations", "--name=no_note")
    assert request(machines, 1, text="before the migration")[0] == 200
    saved = texts(machines)
    output = project.deploy(*APPROVAL)
    assert MAY_LACK_WRITES not in output
    (copy,) = re.findall(r"litefs_deploy restore (\S+)`", output)
    assert sum(copy in machines.run(number, f"ls {COPIES}") for number in ALL) == 2
    assert request(machines, 1, text="after the migration")[0] == 200
    assert "guestbook.0002_no_note" in project.deploy("rollback", code=1)

    assert "guestbook.0002_no_note" in project.deploy_healthy("restore", copy, *APPROVAL)
    assert releases(machines) == {deployed}
    assert texts(machines) == saved


def wait_for_the_daily_copies(project: Project, machines: Machines) -> None:
    for number in ALL:
        machines.wait_for(number, f"sleep 1; ls {COPIES} | grep -q daily")
        assert machines.run(number, f"find {COPIES} -perm /077 -not -name .lock") == ""


def lose_the_majority(project: Project, machines: Machines) -> None:
    """The owner first gets the data, as docs/howto/leave.md has it."""
    (deployed,) = releases(machines)
    saved = texts(machines, 1)
    as_site(machines, 1, "printf last > media/last.txt")
    project.append(URLS, "half a line (")
    for number in (2, 5):
        machines.cut_power(number)
    wait_for_problems(machines, 1, "no-primary")
    assert "`litefs_deploy abandon-lost`" in project.deploy("status", code=1)
    project.deploy("download", str(machines.directory / "downloaded"))
    assert texts_in(machines.directory / "downloaded/db.sqlite3") == saved
    assert (machines.directory / "downloaded/media/last.txt").read_text() == "last"
    key = project.deploy("secret-key").splitlines()[-1]
    assert f"SECRET_KEY={key}\n" in machines.run(1, "cat /etc/litefs-site/secrets")

    project.deploy_healthy("abandon-lost", answers="y\n")
    assert releases(machines) == {deployed}
    assert request(machines, 1, text="alone")[0] == 200
    assert texts(machines, 1) == [*saved, "alone"]
    assert "--bootstrap" not in machines.run(1, "ps -eww -o args")


def return_to_a_daily_copy(project: Project, machines: Machines) -> None:
    (daily,) = re.findall(r"\S*daily\S*", machines.run(1, f"ls {COPIES}"))
    assert daily in project.deploy("restore").split()
    saved = texts(machines, 1)
    as_site(machines, 1, "rm media/a.txt")
    output = project.deploy_healthy("restore", daily, *APPROVAL)
    assert "alone" not in texts(machines, 1)
    assert as_site(machines, 1, "cat media/*") == "an upload"

    (undo,) = re.findall(r"To undo .* restore (\S+)", output)
    project.deploy_healthy("restore", undo, *APPROVAL)
    assert texts(machines, 1) == saved
    assert as_site(machines, 1, "ls media") == "last.txt\n"


def turn_the_lost_machines_on(project: Project, machines: Machines) -> None:
    machines.boot(2, 5)
    assert request(machines, 1, text="still alone")[0] == 200
