"""Steps of test_one_machine.py: Caddy from its own repository, and the updates that a machine installs by itself."""

from pathlib import Path

from tests.support.caddy import CADDY_VERSION
from tests.system.deploy import caddy_repository
from tests.system.deploy.guestbook import node_process
from tests.system.deploy.machines import Machines
from tests.system.deploy.project import DOMAIN, Project, count_certificates, request

FIRST = (DOMAIN, "admin@10.0.0.1", "--backup=file:///backup", "--copy-data", "--noinput")
UPDATE = "systemctl start litefs-updates || { journalctl -u litefs-updates -n 50; false; }"
MAJOR, MINOR, PATCH = map(int, CADDY_VERSION.split("."))
EARLIER = f"{MAJOR}.{MINOR}.0"
LATER, UNFIT, LAST = (f"{MAJOR}.{MINOR}.{PATCH + step}" for step in (1, 2, 3))
NEXT_MINOR = f"{MAJOR}.{MINOR + 1}.0"
INSTALLED_CADDY = "dpkg-query --show --showformat='${Version}' caddy"
# Publishes version $1 of a package with the program $2, as Debian's security team would.
SECURITY_UPDATE = """
publish() {
    mkdir -p /srv/security /tmp/package/DEBIAN; cd /srv/security
    install -D /usr/bin/sleep "/tmp/package$2"
    fields="Package: demo\\nVersion: $1\\nArchitecture: all\\nMaintainer: test\\nDescription: test\\n"
    printf "$fields" > /tmp/package/DEBIAN/control
    dpkg-deb --build /tmp/package demo.deb
    digest() { sha256sum "$1" | cut -d ' ' -f 1; }
    printf "${fields}Filename: ./demo.deb\\nSize: $(stat -c %s demo.deb)\\nSHA256: $(digest demo.deb)\\n" > Packages
    printf '%s\\n' 'Origin: Debian' 'Label: Debian-Security' 'Codename: trixie-security' "Date: $(date -Ru)" SHA256: \\
        " $(digest Packages) $(stat -c %s Packages) Packages" > Release
    echo 'deb [trusted=yes] file:/srv/security ./' > /etc/apt/sources.list.d/security.list
}
publish """


def needs_reboot(machines: Machines) -> bool:
    return machines.ssh(1, "test -e /run/reboot-required").returncode == 0


def let_the_machine_update_itself(project: Project, machines: Machines) -> None:
    machines.run(1, "touch /run/allow-updates; systemctl start litefs-updates.timer")
    assert "02:30:00 UTC" in machines.run(1, "systemctl list-timers litefs-updates.timer")
    node = node_process(machines, 1)
    update_the_system(machines)
    update_caddy(machines)
    assert node_process(machines, 1) == node
    assert count_certificates(machines) == 1


def reboot_for_the_updates(project: Project, machines: Machines) -> None:
    assert "upgrade-os" in project.deploy("status")
    assert UNFIT in project.deploy("upgrade-os", answers="y\n", code=1)
    caddy_repository.publish(machines.caddy_repository, caddy_repository.package(LAST))
    project.deploy("upgrade-os", answers="y\n")
    assert not needs_reboot(machines)
    assert machines.run(1, INSTALLED_CADDY) == LAST
    assert "upgrade-os" not in project.deploy("status")


def refuse_a_repository_without_signature(project: Project, machines: Machines) -> None:
    signed = machines.caddy_repository / "deb/debian/dists/any-version/InRelease"
    text = signed.read_text()
    signed.write_text(text.replace("Components", "Label: changed\nComponents"))
    assert f"This system has no Caddy {CADDY_VERSION} or a later" in project.deploy(*FIRST, code=1)
    machines.run(1, "! command -v caddy && apt-get update --error-on=any")
    signed.write_text(text)


def update_the_system(machines: Machines) -> None:
    machines.run(1, f"{SECURITY_UPDATE} 1 /usr/bin/demo; dpkg --install demo.deb; systemd-run demo 1000")
    machines.run(1, UPDATE)
    assert not needs_reboot(machines)
    assert '"0"' in machines.run(1, "apt-config dump APT::Periodic::Unattended-Upgrade")

    machines.run(1, f"{SECURITY_UPDATE} 2 /usr/bin/demo; {UPDATE}")
    assert machines.run(1, "dpkg-query --show demo").split() == ["demo", "2"]
    assert needs_reboot(machines), "a process runs the old program"

    machines.run(1, "systemctl stop 'run-*.service'; rm /run/reboot-required")
    machines.run(1, f"{SECURITY_UPDATE} 3 /boot/vmlinuz-9; {UPDATE}")
    assert needs_reboot(machines)


def install_earlier_caddy(machines: Machines) -> None:
    """The package has only the number of an earlier version."""
    caddy_repository.publish(machines.caddy_repository, caddy_repository.package(EARLIER))
    options = "--yes --allow-downgrades --option Dpkg::Options::=--force-confold"
    machines.run(1, f"apt-get update && apt-get install {options} caddy={EARLIER}")


def offer_an_untested_caddy(machines: Machines) -> None:
    caddy_repository.publish(machines.caddy_repository, caddy_repository.package(NEXT_MINOR))


def update_caddy(machines: Machines) -> None:
    caddy_repository.publish(machines.caddy_repository, caddy_repository.package(LATER))
    machines.run(1, UPDATE)
    assert machines.run(1, INSTALLED_CADDY) == LATER
    assert request(machines, 1)[0] == 200

    # Debian's Caddy 2.6 stands in for a version that no longer knows a directive.
    unfit = caddy_repository.package(UNFIT, Path("/usr/bin/caddy"))
    caddy_repository.publish(machines.caddy_repository, unfit)
    assert f"Caddy {UNFIT} does not load /etc/caddy/Caddyfile" in machines.ssh(1, UPDATE).stdout
    assert machines.run(1, INSTALLED_CADDY) == LATER
    assert request(machines, 1)[0] == 200
    machines.run(1, "test -e /etc/litefs-machine/update_failed")
