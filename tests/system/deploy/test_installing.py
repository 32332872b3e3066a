"""What a new machine installs, and what its other users can reach."""

import hashlib

import pytest

from tests.system.deploy.machines import Machines
from tests.system.deploy.project import DOMAIN, Project, request
from tests.system.deploy.saved_site import page
from tests.unit.deploy.packages import wheel

pytestmark = pytest.mark.exhaustive
FIRST = (DOMAIN, "root@10.0.0.1", "--no-copy-data")


@pytest.mark.parametrize("debian", [12, 13])
def test_a_new_machine(project: Project, machines: Machines) -> None:
    machines.set_hosts({DOMAIN: [1]})
    machines.boot(1)
    lines = ["--extra-index-url https://user:hunter2@127.0.0.1/simple"]
    for name in ("asgiref", "django", "pysyncobj", "sqlparse"):
        (path,) = machines.wheels.glob(f"{name}-*")
        version = path.name.removesuffix(".tar.gz").split("-")[1]
        lines.append(f"{name}=={version} --hash=sha256:{hashlib.sha256(path.read_bytes()).hexdigest()}")
    project.write("requirements.txt", "\n".join(lines))
    project.append("mysite/settings.py", 'TIME_ZONE = "US/Eastern"')
    printed = project.deploy(*FIRST, "--dry-run", "--verbosity=2")
    project.write("litefs_settings.py", printed.split("==> litefs_settings.py <==\n")[1].split("\n==> ")[0])
    project.append("litefs_settings.py", 'LITEFS_DEPLOY["SCHEDULE"] = {"check": "2099-01-01 09:00"}')
    project.append("litefs_settings.py", 'LITEFS_DEPLOY["BUILD"] = ["python manage.py collectstatic --noinput --link"]')
    assert "runs next on Thu 2099-01-01 09:00 EST." in project.deploy("--no-copy-data")
    assert "2099-01-01 14:00:00 UTC" in machines.run(1, "systemctl list-timers 'litefs-site-*'")

    search = "grep -rls hunter2 /srv /etc /tmp /var/tmp /var/log /var/lib/litefs-site"
    assert "/venvs/" in machines.ssh(1, search).stdout
    assert machines.ssh(1, f"sudo -u nobody {search}").stdout == ""
    assert request(machines, 1, "/static/admin/css/base.css")[0] == 200
    check_missing_firewall(project, machines)


def check_missing_firewall(project: Project, machines: Machines) -> None:
    """A node of an earlier release has no firewall. A program that fails stands in for a kernel without nftables."""
    machines.run(1, "rm -r /etc/systemd/system/litefs-site.service.d; systemctl daemon-reload")
    machines.wait_for(1, "! nft list tables | grep 'litefs_[0-9]'")
    machines.run(1, "ln -s /bin/false /usr/local/sbin/nft")
    project.next_release()
    assert "Cannot keep other users away from LiteFS" in project.deploy(code=1)
    assert page(machines, 1)["release"] == 1
    machines.run(1, "rm /usr/local/sbin/nft")
    project.write(".env.production", "NEW=1\n")  # restarts the node, as an upgrade does
    project.deploy()
    machines.run(1, "nft list tables | grep 'litefs_[0-9]'")


def test_versions_stay_until_an_update(project: Project, machines: Machines) -> None:
    def installed() -> list[str]:
        return machines.run(1, "cd /srv/litefs-site/current/venv/lib/*/site-packages; ls -d addon*").split()

    machines.set_hosts({DOMAIN: [1]})
    machines.preinstall()
    machines.boot(1)
    wheel(machines.wheels, "addon", 1)
    project.append("requirements.txt", "addon")
    project.deploy(*FIRST)
    venv = machines.run(1, "readlink /srv/litefs-site/current/venv")

    wheel(machines.wheels, "addon", 2)
    project.next_release()
    project.deploy()
    assert page(machines, 1)["release"] == 2
    assert machines.run(1, "readlink /srv/litefs-site/current/venv") == venv

    wheel(machines.wheels, "addon_b", 1)
    project.append("requirements.txt", "addon-b")
    project.deploy()
    assert installed() == ["addon-1.dist-info", "addon_b-1.dist-info"]
    project.deploy("--update-requirements")
    assert installed() == ["addon-2.dist-info", "addon_b-1.dist-info"]
