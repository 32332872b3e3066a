"""The sites that `deployed` compares, and the requests that `wrk` sends to them."""

import compileall
import re
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks.deployed_cpu import cpu_ms
from tests.released import unpack
from tests.support.machine import ROOT
from tests.system.deploy.machines import FOR_A_SITE, Machines, debian_mirror, fill_with_wheels, image, run
from tests.system.deploy.project import DOMAIN, Project, request, start_pebble

CONNECTIONS = 12
PLAIN_PORT = 8443
PAGE = "page"
STATIC = "static file"
WRITE = "write"
FORM = "form"

_PATHS = {PAGE: "/page/", STATIC: "/static/admin/css/base.css", WRITE: "/", FORM: "/form/"}
_VIEWS = """
from django.contrib import auth
from django.db import transaction
from django.forms import modelform_factory
from django.http import HttpResponse
from django.shortcuts import redirect
from django.template import Context, Template

ITEM = "<li>{{ it.pk }} {{ it.text|slice:':20' }}" + " Some words." * 80
PAGE = Template("<ul>{% for it in all %}" + ITEM + "{% endfor %}</ul>")
EntryForm = modelform_factory(Entry, fields=["text"])

def page(request):
    return HttpResponse(PAGE.render(Context({"all": Entry.objects.all()[:20]})))

def form(request):
    assert request.user.is_authenticated
    if request.method == "GET":
        return page(request)
    with transaction.atomic():
        EntryForm(request.POST).save()
    return redirect("/form/")

@csrf_exempt
def log_in(request):
    auth.login(request, auth.get_user_model().objects.get_or_create(username="visitor")[0])
    return HttpResponse(request.session.session_key)

urlpatterns += [path("page/", page), path("form/", form), path("login/", log_in)]
"""
_WRITE_SCRIPT = """
wrk.method = "POST"
wrk.body = "text=a"
wrk.headers["Content-Type"] = "application/x-www-form-urlencoded"
"""
# Each of wrk's threads is one browser, which follows the redirect with the cookie that it has just got.
_FORM_SCRIPT = """
local token = string.rep("a", 32)
local cookies = "sessionid=SESSION; csrftoken=" .. token
local is_redirected = false
wrk.headers["Cookie"] = cookies
wrk.headers["Content-Type"] = "application/x-www-form-urlencoded"

function request()
    wrk.headers["Origin"] = "https://" .. wrk.headers["Host"]
    if is_redirected then
        return wrk.format("GET")
    end
    return wrk.format("POST", nil, nil, "text=a&csrfmiddlewaretoken=" .. token)
end

function response(status, headers)
    is_redirected = status == 302
    if headers["Set-Cookie"] then
        wrk.headers["Cookie"] = cookies .. "; " .. headers["Set-Cookie"]:match("[^;]*")
    end
end
"""
_PLAIN_SITE = f"""
release=$(readlink -f /srv/litefs-site/current)
cp -r "$release/site" /srv/plain
cd /srv/plain
cat >> mysite/settings.py << END
DEBUG = False
ALLOWED_HOSTS = ["{DOMAIN}"]
INSTALLED_APPS.remove("litefs_django")
SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")
DATABASES["default"]["OPTIONS"] = {{"init_command": "PRAGMA journal_mode=WAL", "transaction_mode": "IMMEDIATE"}}
END
cat > Caddyfile << END
{{
    admin off
    auto_https off
}}
https://{DOMAIN}:{PLAIN_PORT} {{
    tls $(find /var/lib/caddy -name {DOMAIN}.crt -print -quit) $(find /var/lib/caddy -name {DOMAIN}.key -print -quit)
    handle_path /static/* {{
        root * $release/static
        file_server
    }}
    reverse_proxy unix//run/plain.socket
}}
END
"$release/venv/bin/python" manage.py migrate
"$release/venv/bin/python" manage.py shell --command '
from guestbook.models import Entry
Entry.objects.bulk_create(Entry(text="a") for _ in range(20))'
systemd-run --same-dir --unit=plain "$release/venv/bin/gunicorn" --threads=16 --bind=unix:/run/plain.socket mysite.wsgi
systemd-run --same-dir --unit=plain-caddy --setenv=HOME=/srv/plain caddy run
"""


class Sample(NamedTuple):
    """`value` is a rate, a duration or a share of a core. `cpu` has the milliseconds of each kind of process."""

    value: float
    cpu: dict[str, float]


class Site:
    """Three deployed machines with one worker each. `release` is one of tests/released, or "" for this version."""

    def __init__(self, stack: ExitStack, release: str = "") -> None:
        self.project = _new_project(stack)
        self.machines = self.project.machines
        code = unpack(release, self.machines.directory / "released") if release else ROOT
        compileall.compile_dir(code / "litefs_django", quiet=1)  # as pip does
        self.project.variables = {"PYTHONPATH": str(code)} if release else {}
        self.first_deploy = self.deploy(DOMAIN, *(f"root@10.0.0.{number}" for number in (1, 2, 3)), "--no-copy-data")
        for _ in range(20):
            assert request(self.machines, 1, text="a")[0] == 200
        self.primary = self.find_primary()
        self._plain_machine = self.primary
        self._sessions = {443: self._log_in(443)}

    def find_primary(self) -> int:
        check = "curl --fail --silent --unix-socket /run/litefs-site.socket http://localhost/litefs/primary"
        return next(number for number in self.machines.running if self.machines.ssh(number, check).returncode == 0)

    def start_plain_site(self) -> None:
        """Serve the same code from a SQLite file, on the primary's machine."""
        self.machines.run(self.primary, _PLAIN_SITE)
        self.machines.wait_for(self.primary, _curl(PLAIN_PORT, "/"))
        self._sessions[PLAIN_PORT] = self._log_in(PLAIN_PORT)

    def _log_in(self, port: int) -> str:
        return self.machines.run(self.primary, f"{_curl(port, '/login/')} --data ''")

    def deploy(self, *arguments: str) -> Sample:
        """Deploy a changed line, and return the seconds."""
        self.project.next_release()
        began = time.monotonic()
        self.project.deploy(*arguments)
        return Sample(time.monotonic() - began, {})

    def deploy_reads(self) -> None:
        """Let each node run the pages that it gets."""
        self.project.append("mysite/settings.py", 'LITEFS = {"READS": ["*"]}')
        self.deploy()
        self.primary = self.find_primary()

    def _machine(self, where: str) -> int:
        return {"primary": self.primary, "replica": self.primary % 3 + 1, "plain": self._plain_machine}[where]

    def load(self, name: str, where: str, seconds: int, *, only: str = "") -> Sample:
        """Return the rate on the "primary", a "replica" or the "plain" site. A form counts with its next page.

        `only` is one of these places, too. The CPU time is then that of its machine alone.
        """
        is_plain = where == "plain"
        port = PLAIN_PORT if is_plain else 443
        self.machines.set_hosts({DOMAIN: [self._machine(where)]})
        scripts = {WRITE: _WRITE_SCRIPT, FORM: _FORM_SCRIPT.replace("SESSION", self._sessions[port])}
        script = self.machines.directory / "wrk.lua"
        script.write_text(scripts.get(name, ""))
        command = [
            "wrk",
            f"--threads={CONNECTIONS if name == FORM else 1}",
            f"--connections={CONNECTIONS}",
            f"--duration={seconds}",
            "--timeout=10",
            f"--script={script}",
            f"https://{DOMAIN}:{port}{_PATHS[name]}",
        ]
        measure = partial(cpu_ms, self.machines, is_plain=is_plain, only=self._machine(only) if only else None)
        before = measure()
        output = run(*self.machines.enter(self.machines.computer), *command)
        used = measure() - before
        self.machines.set_hosts({DOMAIN: [1, 2, 3]})
        found = re.search(r"(\d+) requests in .*\nRequests/sec: +([\d.]+)", output)  # errors would stand between them
        assert found, output
        requests_for_one = 2 if name == FORM else 1
        return Sample(float(found[2]) / requests_for_one, divide(used, int(found[1]) / requests_for_one))


def divide(used: Counter[str], divisor: float) -> dict[str, float]:
    return {kind: ms / divisor for kind, ms in used.items()}


def _curl(port: int, path: str) -> str:
    return f"curl --fail --silent --insecure --connect-to ::127.0.0.1: https://{DOMAIN}:{port}{path}"


def _new_project(stack: ExitStack) -> Project:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
    machines = stack.enter_context(Machines(directory, debian_mirror("site", *FOR_A_SITE, debian=13), image(13)))
    fill_with_wheels(machines.wheels, "django~=5.2.0", "gunicorn", debian=13)
    machines.set_hosts({DOMAIN: [1, 2, 3]})
    start_pebble(machines)
    project = Project(machines)
    project.create()
    project.append("mysite/urls.py", _VIEWS)
    project.append("mysite/settings.py", 'DATABASES["default"]["CONN_MAX_AGE"] = None')
    project.write(".env.production", "WEB_CONCURRENCY=1\n")
    machines.builders.clear()
    machines.boot(1, 2, 3)
    return project
