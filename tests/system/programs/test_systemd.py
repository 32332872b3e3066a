"""The unit and the script of docs/howto/by_hand.md, with a real systemd."""

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from django.core.management.utils import get_random_secret_key

from litefs_django.deploy.rollout.installing import FIREWALL
from tests.support.machine import ROOT, SECRET, wait_until
from tests.support.requirements import require_program
from tests.system.programs.systemd import SystemdServer, systemd_problem

pytestmark = pytest.mark.skipif(systemd_problem() is not None, reason=str(systemd_problem()))

DOCS = ROOT / "docs" / "howto" / "systemd"
SERVER = "gunicorn mysite.wsgi --bind 0.0.0.0:8000 --threads 8"
WSGI = "from django.core.wsgi import get_wsgi_application\napplication = get_wsgi_application()"
MANAGE = "/srv/mysite-manage"
SETTINGS = """
import os
SECRET_KEY = os.environ["SECRET_KEY"]
ROOT_URLCONF = "settings"
urlpatterns = []
MIDDLEWARE = ["litefs_django.middleware.LiteFSMiddleware"]
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "litefs_django"]
DATABASES = {"default": {"ENGINE": "litefs_django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
LITEFS = {
    "NODE": os.environ.get("NODE"),
    "NODES": {"web1": {"ADDRESS": "127.0.0.1", "URL": "http://127.0.0.1:8000"}},
    "SECRET": os.environ.get("LITEFS_SECRET"),
    "MOUNT_PATH": "/var/lib/mysite/databases",
    "DATA_PATH": "/var/lib/mysite/litefs",
    "RUN_PATH": "/run/mysite/litefs",
}
"""
PROGRAM = """
import os, sys
from django.core.management import execute_from_command_line
sys.path.append({root!r})
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
execute_from_command_line(sys.argv)
"""
SHOW = """
import json, os
from django.contrib.auth.models import User
print(json.dumps([User.objects.count(), dict(os.environ)]))
"""
KEYS = {f"KEY{number}": get_random_secret_key() for number in range(300)}
ENVIRONMENT = "\n".join([f"{name}={key}" for name, key in KEYS.items()])
# The syntax is in systemd.exec(5), EnvironmentFile.
ENVIRONMENT += rf"""
NODE=web1
SECRET_KEY={get_random_secret_key()}
LITEFS_SECRET={SECRET}
SINGLE='a "b" $HOME `id` & \\'
DOUBLE="a 'b' \"c\" \$HOME # d"
BLANKS=  a b{"  "}
ESCAPED=a\b \
c
COMMAND=$(touch /srv/executed) & touch /srv/executed
# COMMENT=a
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory, litefs_binary: Path) -> Iterator[SystemdServer]:
    """A server with the site of the documentation. Its service has mounts of its own."""
    require_program("fusermount3")  # the service does not run as root
    require_program("nft")
    paths = [ROOT, Path(sys.prefix), Path(sys.base_prefix), litefs_binary]
    with SystemdServer(tmp_path_factory.mktemp("server"), paths) as server:
        server.run("useradd", "--system", "--home-dir=/var/lib/mysite", "mysite")
        server.write("/srv/mysite/manage.py", PROGRAM.format(root=str(ROOT)))
        server.write("/srv/mysite/settings.py", SETTINGS)
        server.run("install", str(litefs_binary), "/usr/local/bin/litefs")  # as the page suggests
        server.write("/srv/mysite/mysite/wsgi.py", WSGI)
        server.run("ln", "-s", sys.prefix, "/srv/mysite/.venv")
        server.write("/etc/mysite.env", ENVIRONMENT, mode=0o600)
        server.write(MANAGE, (DOCS / "mysite-manage").read_text(), mode=0o755)
        unit = (DOCS / "mysite.service").read_text().replace(SERVER, f"python -m {SERVER}")
        server.write("/etc/systemd/system/mysite.service", unit)
        server.write(f"/etc/systemd/system/{FIREWALL.name}", FIREWALL.read_text())
        visible = "".join(f"BindReadOnlyPaths={path}\n" for path in paths if path.is_relative_to("/tmp"))
        private = f"[Service]\nPrivateTmp=yes\nProtectSystem=yes\n{visible}"
        server.write("/etc/systemd/system/mysite.service.d/private.conf", private)
        server.run("systemctl", "daemon-reload")
        yield server


def log(server: SystemdServer) -> str:
    return server.run("journalctl", "--unit=mysite", "--output=cat", "--lines=50").stdout


def test_mysite_manage(server: SystemdServer) -> None:
    """systemctl returns when the node is ready. Commands have the variables and the mounts of the service."""
    assert server.run("systemctl", "start", "mysite").returncode == 0
    assert server.run("curl", "--fail", "--silent", "http://127.0.0.1:8000/litefs/readiness").returncode == 0
    pid = server.run("systemctl", "show", "--property=MainPID", "--value", "mysite").stdout.strip()
    variables = server.run("cat", f"/proc/{pid}/environ").stdout.split("\0")
    expected = dict(variable.split("=", 1) for variable in variables if variable)

    shown = server.run(MANAGE, "shell", "--no-imports", text=SHOW)
    assert shown.returncode == 0, shown.stderr
    users, found = json.loads(shown.stdout)
    assert users == 0
    names = [line.partition("=")[0] for line in ENVIRONMENT.splitlines() if "=" in line]
    assert {name: found.get(name) for name in names} == {name: expected.get(name) for name in names}
    assert {name: found[name] for name in KEYS} == KEYS
    assert server.run("test", "-e", "/srv/executed").returncode == 1

    assert server.run("systemctl", "reload", "mysite").returncode == 0, log(server)
    wait_until(lambda: "Handling signal: hup" in log(server), "gunicorn reloads", context=lambda: log(server))


def can_reach_litefs(server: SystemdServer, user: str, group: str = "nogroup") -> bool:
    (address,) = re.findall(r"127\.[\d.]+:\d+", server.run("grep", "addr", "/run/mysite/litefs/litefs.yml").stdout)
    change_user = ("setpriv", f"--reuid={user}", f"--regid={group}", "--clear-groups")
    return "isPrimary" in server.run(*change_user, "curl", "--silent", f"http://{address}/info").stdout


def tables(server: SystemdServer) -> list[str]:
    return server.run("nft", "list", "tables").stdout.splitlines()


def test_other_users_cannot_reach_litefs(server: SystemdServer) -> None:
    """A flush does not remove the rule, and the firewall of another user's site does not block this one."""
    other = "[Unit]\nRequires={0}\nAfter={0}\n".format("litefs-firewall@daemon.service")
    server.write("/etc/systemd/system/other.target", other)
    assert server.run("systemctl", "start", "mysite", "other.target").returncode == 0, log(server)
    assert server.run("nft", "flush", "ruleset").returncode == 0
    assert server.run("systemctl", "restart", "litefs-firewall@mysite").returncode != 0
    assert len(tables(server)) == 2
    users = ("root", "mysite", "daemon", "nobody")
    assert [user for user in users if can_reach_litefs(server, user)] == ["root", "mysite"]
    server.run("systemctl", "stop", "mysite", "other.target")
    wait_until(lambda: not tables(server), "the rules are removed")


@pytest.mark.exhaustive
def test_the_firewall_returns(server: SystemdServer) -> None:
    def read_invocation() -> str:
        return server.run("systemctl", "show", "--value", "--property=InvocationID", "mysite").stdout

    def is_protected() -> bool:
        # `systemctl kill` returns at once, and the unit stays active until its processes have ended.
        is_ready = read_invocation() != before and server.run("systemctl", "is-active", "mysite").returncode == 0
        return is_ready and server.run("systemctl", "list-jobs", "--quiet").stdout == "" and bool(tables(server))

    assert server.run("systemctl", "start", "mysite").returncode == 0
    for command in ("restart mysite", "kill litefs-firewall@mysite", "kill --signal=KILL mysite"):
        before = read_invocation()
        assert server.run("systemctl", *command.split()).returncode == 0
        wait_until(is_protected, command, context=lambda: log(server))
        can_reach = [can_reach_litefs(server, user) for user in ("mysite", "nobody")]
        assert can_reach == [True, False], f"after {command}:\n{log(server)}"


def test_the_firewall_with_a_group(server: SystemdServer) -> None:
    """The group can connect. Other users can neither connect nor answer."""

    def can_connect(group: str) -> bool:
        change_user = ("setpriv", "--reuid=nobody", f"--regid={group}", "--clear-groups")
        return server.run(*change_user, "bash", "-c", ": < /dev/tcp/127.1.2.3/9000").returncode == 0

    unit = "litefs-firewall@root:daemon.service"
    listener = ("systemd-socket-activate", "--accept", "--listen=127.1.2.3:9000", "true")
    server.run("systemd-run", "--unit=listener", f"--property=Requires={unit}", f"--property=After={unit}", *listener)
    wait_until(lambda: can_connect("daemon"), "the group can connect")
    assert not can_connect("nogroup")
    server.run("systemd-run", "--unit=impostor", "--uid=nobody", *(word.replace("9000", "9001") for word in listener))
    wait_until(lambda: server.run("ss", "-Hltn", "sport = 9001").stdout, "another user listens")
    assert server.run("timeout", "0.5", "bash", "-c", ": < /dev/tcp/127.1.2.3/9001").returncode == 124
    server.run("systemctl", "stop", "listener", "impostor")


def test_no_node_without_the_firewall(server: SystemdServer) -> None:
    """A program that fails stands in for a kernel without nftables."""
    server.run("systemctl", "stop", "mysite")
    wait_until(lambda: not tables(server), "the rules are removed")
    server.run("ln", "-s", "/bin/false", "/usr/local/sbin/nft")
    try:
        assert "A dependency job for mysite.service failed" in server.run("systemctl", "start", "mysite").stderr
    finally:
        server.run("rm", "/usr/local/sbin/nft")
    wait_until(
        lambda: "needs the package nftables" in server.run("journalctl", "-t", "litefs-firewall").stdout, "a log"
    )


def test_mysite_manage_while_the_service_is_stopped(server: SystemdServer) -> None:
    server.run("systemctl", "stop", "mysite")
    stopped = server.run(MANAGE, "shell", "--no-imports", text="import os, sys; sys.exit(os.environ['NODE'])")
    assert (stopped.returncode, stopped.stderr) == (1, "web1\n")
