"""A project from startproject on the user's computer, the authority for its certificates, and its visitors."""

import itertools
import json
import os
import random
import re
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from textwrap import dedent

import psutil

from tests.support.machine import litefs, wait_until
from tests.support.network import enter_namespace
from tests.system.deploy.machines import COMPUTER, Machines, address, python_mirror, run

DOMAIN = "guestbook.test"
MODELS = "guestbook/models.py"
URLS = "mysite/urls.py"
SETTINGS = "litefs_settings.py"
BY_NAME = 0  # in place of a machine's number: any one that the domain points to

_ASKS_ON_A_BUSY_MACHINE = "they get the status 503, and nothing is saved.\nContinue? [y/N] "
_PREPARING = ("Checking the ", "Installing ", "Trying ", "Comparing ")
# The header "Entry" names the first machine whose server has received a request. The view runs on the primary.
_WSGI_ENTRY = """
def application(environ, start_response, site=application):
    environ.setdefault("HTTP_ENTRY", os.environ.get("NODE", ""))
    return site(environ, start_response)
"""
_ASGI_ENTRY = """
async def application(scope, receive, send, site=application):
    headers = scope.get("headers", [])
    if b"entry" not in dict(headers):
        headers = [*headers, (b"entry", os.environ.get("NODE", "").encode())]
    await site({**scope, "headers": headers}, receive, send)
"""

_FILES = {
    MODELS: """
        from django.db import models

        class Entry(models.Model):
            text = models.TextField()
            note = models.TextField(default="")
            title = models.TextField(default="")
            picture = models.FileField(blank=True)
        """,
    URLS: """
        import os
        from django.contrib import admin
        from django.http import JsonResponse
        from django.urls import path
        from django.views.decorators.csrf import csrf_exempt
        from guestbook.models import Entry

        RELEASE = 1

        @csrf_exempt
        def index(request):
            if request.method == "POST":
                Entry.objects.create(text=request.POST["text"])
            last = Entry.objects.order_by("pk").last()  # reads all columns
            return JsonResponse({
                "release": RELEASE, "node": os.environ.get("NODE"), "last": last and last.text, "user": os.getuid(),
                "client": request.META["REMOTE_ADDR"], "url": request.build_absolute_uri(),
                "secret": os.environ.get("API_KEY"), "entry": request.headers.get("Entry"),
                "real_ip": request.headers.get("X-Real-IP"),
            })

        def texts(request):
            return JsonResponse(list(Entry.objects.values_list("text", flat=True)), safe=False)

        def ping(request):
            return JsonResponse({"id": Entry.objects.create(text="ping").pk})

        urlpatterns = [path("", index), path("texts/", texts), path("admin/", admin.site.urls)]
        urlpatterns += [path("ping/", ping)]
        """,
    "litefs_deploy/public.Caddyfile": f"""
        {{% extends "public.Caddyfile" %}}
        {{% block acme %}}dir https://{COMPUTER}:14000/dir
        trusted_roots /mirror/wheels/pebble.pem{{% endblock %}}
        """,
    "requirements.txt": "django~=5.2.0\nlitefs-django[build,raft] @ file:///only/on/this/computer\n",
    ".gitignore": ".env.production\ndb.sqlite3\nmedia/\n__pycache__/\n",
}


def start_pebble(machines: Machines) -> None:
    """Start an ACME server on the computer. It really validates each challenge."""
    directory = machines.directory
    certificate = machines.wheels / "pebble.pem"
    name = ["-subj", "/CN=pebble", "-addext", f"subjectAltName=IP:{COMPUTER}"]
    run(
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "rsa:2048",
        "-nodes",
        *name,
        "-keyout",
        directory / "pebble.key",
        "-out",
        certificate,
    )
    settings = {"listenAddress": f"{COMPUTER}:14000", "managementListenAddress": f"{COMPUTER}:15000", "httpPort": 80}
    files = {"certificate": str(certificate), "privateKey": str(directory / "pebble.key")}
    (directory / "pebble.json").write_text(json.dumps({"pebble": settings | files}))
    variables = ["PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0", "PEBBLE_AUTHZREUSE=0"]
    machines.start_on_computer([*variables, "pebble", "-config", directory / "pebble.json"], "pebble.log")
    fetch = [
        "curl",
        "--silent",
        "--noproxy",
        "*",
        "--cacert",
        str(certificate),
        "--output",
        str(directory / "root.pem"),
    ]
    command = [*machines.enter(machines.computer), *fetch, f"https://{COMPUTER}:15000/roots/0"]
    wait_until(lambda: subprocess.call(command) == 0, "Pebble answers")


def count_certificates(machines: Machines, log: str = "pebble.log") -> int:
    return (machines.directory / log).read_text().count("Issued certificate serial")


def start_receiver(machines: Machines) -> None:
    machines.start_on_computer([sys.executable, Path(__file__).with_name("receiver.py"), COMPUTER], "received")


def alert_variables(token: str) -> str:
    return f"LITEFS_ALERT_URLS=json://{COMPUTER}/{token}\nLITEFS_HEARTBEAT_URL=http://{COMPUTER}/beat/{token}\n"


def received(machines: Machines, path: str) -> str:
    """Return the requests that have reached the receiver for this path."""
    return "".join(re.findall(f"(?m)^/{path} .*\n", (machines.directory / "received").read_text()))


class Project:
    def __init__(self, machines: Machines, name: str = "mysite", domain: str = DOMAIN) -> None:
        self.machines = machines
        self.domain = domain
        self.path = machines.directory / name
        self.release = 1
        self.python = sys.executable  # runs manage.py
        self.variables: dict[str, str] = {}  # for manage.py

    def create(self) -> None:
        self.path.mkdir(exist_ok=True)
        run(self.python, "-m", "django", "startproject", "mysite", self.path, env=self._environment())
        self.manage("startapp", "guestbook")
        for name, text in _FILES.items():
            self.write(name, dedent(text).lstrip())
        self.append("mysite/settings.py", 'INSTALLED_APPS += ["guestbook", "litefs_django"]')
        self.append("mysite/settings.py", 'MEDIA_ROOT, MEDIA_URL = BASE_DIR / "media", "media/"')
        self.append("mysite/wsgi.py", _WSGI_ENTRY)
        self.append("mysite/asgi.py", _ASGI_ENTRY)
        self.manage("makemigrations")
        run("git", "init", "--quiet", self.path)

    def _environment(self) -> dict[str, str]:
        programs = self.machines.directory / "bin"
        if not (programs / "litefs").exists():
            (programs / "litefs").symlink_to(litefs())
        inherited = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
        directory, wheels = self.machines.directory, self.machines.wheels
        # The computer uses the same mirror as the machines.
        links = " ".join(str(path) for path in (wheels, wheels / "built") if path.is_dir())
        mirror = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": links, "UV_CACHE_DIR": str(directory / "uv")}
        mirror["UV_PYTHON_DOWNLOADS_JSON_URL"] = str(python_mirror() / "pythons.json")
        return inherited | mirror | {"SSL_CERT_FILE": str(directory / "root.pem")} | self.variables

    def write(self, name: str, text: str) -> None:
        (self.path / name).parent.mkdir(parents=True, exist_ok=True)
        (self.path / name).write_text(text)

    def append(self, name: str, line: str) -> None:
        self.write(name, f"{(self.path / name).read_text()}{line}\n")

    def replace(self, name: str, old: str, new: str) -> None:
        text = (self.path / name).read_text()
        assert old in text
        self.write(name, text.replace(old, new))

    def next_release(self) -> int:
        """Change the number in the responses."""
        self.release += 1
        self.write(URLS, re.sub(r"RELEASE = \d+", f"RELEASE = {self.release}", (self.path / URLS).read_text()))
        return self.release

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        # Python misses a change within the same second. With -B, it would compile the installed packages each time.
        for directory in list(self.path.rglob("__pycache__")):
            shutil.rmtree(directory)
        return subprocess.Popen(
            [*self.machines.enter(self.machines.computer, self.path), self.python, "manage.py", *arguments],
            env=self._environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def manage(self, *arguments: str, answers: str = "", code: int | None = 0) -> str:
        """Run a command, which must exit with `code`, if any. Return its output, and print it with its time."""
        began = time.monotonic()
        output = ""
        with self.start(*arguments) as process:
            try:
                assert process.stdin is not None
                assert process.stdout is not None
                if answers or arguments[0] != "litefs_deploy" or "manage" in arguments:
                    with process.stdin:
                        process.stdin.write(answers)
                while character := process.stdout.read(1):
                    output += character
                    if output.endswith("? [y/N] ") and not process.stdin.closed:
                        with process.stdin:
                            process.stdin.write("y\n" if output.endswith(_ASKS_ON_A_BUSY_MACHINE) else "")
                    self.machines.is_preparing = output.startswith(_PREPARING, output.rfind("\n") + 1)
                process.wait()
            finally:
                process.kill()
        print(f"$ manage.py {' '.join(arguments)}\n{output}({time.monotonic() - began:.1f} s)\n", flush=True)
        assert code in (process.returncode, None), output
        return output

    @contextmanager
    def interrupted(self, *arguments: str) -> Iterator[None]:
        """Run litefs_deploy without questions during the block. Then kill it, and its connections."""
        with self.start("litefs_deploy", "--noinput", *arguments) as process:
            try:
                yield
            finally:
                command = psutil.Process(process.pid)
                for each in (command, *command.children(recursive=True)):
                    with suppress(psutil.NoSuchProcess):
                        each.kill()
                print(f"$ litefs_deploy {' '.join(arguments)}\n{process.communicate()[0]}(killed)\n", flush=True)

    def deploy(self, *arguments: str, answers: str = "", code: int | None = 0) -> str:
        return self.manage("litefs_deploy", *arguments, answers=answers, code=code)

    def deploy_healthy(self, *arguments: str, answers: str = "") -> str:
        """Run litefs_deploy, which must end with its verdict that the site is healthy."""
        output = self.deploy(*arguments, answers=answers)
        assert output.endswith("Healthy.\n"), output
        return output

    def write_first_settings(self, *arguments: str) -> None:
        """Save the litefs_settings.py that a dry run of this first deploy shows."""
        printed = self.deploy(*arguments, "--dry-run", "--verbosity=2")
        self.write(SETTINGS, printed.split(f"==> {SETTINGS} <==\n")[1].split("\n==> ")[0])

    def add_column(self, name: str, *, is_nullable: bool = False) -> str:
        """Add a field and its migration. Return the migration's file. Only a nullable field lets the old code serve."""
        self.append(MODELS, f"    {name} = models.IntegerField({'null=True' if is_nullable else 'default=3'})")
        self.manage("makemigrations", f"--name={name}")
        (path,) = self.path.glob(f"guestbook/migrations/*_{name}.py")
        return str(path.relative_to(self.path))


@cache
def _trusting(authority: Path) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=authority)


def request(
    machines: Machines, number: int, path: str = "/", text: str | None = None, *, domain: str = DOMAIN
) -> tuple[int, str]:
    """Send a request to a machine with HTTPS, a POST if there is a text. Return the status, 0 after an error."""
    if number == BY_NAME:
        found = run(*machines.enter(machines.computer), "getent", "ahostsv4", domain)
        number = int(random.choice(re.findall(r"10\.0\.0\.(\d+)", found)))
    with (
        Path(f"/proc/{machines.computer}/ns/net").open("rb") as computer,
        Path("/proc/thread-self/ns/net").open("rb") as own,
    ):
        enter_namespace(computer)
        try:
            plain = socket.socket()
        finally:
            enter_namespace(own)
    context = _trusting(machines.directory / "root.pem")
    with closing(HTTPConnection(domain)) as connection:
        connection.sock = context.wrap_socket(plain, server_hostname=domain)
        try:
            connection.sock.settimeout(10)
            connection.sock.connect((address(number), 443))
            connection.sock.settimeout(100)
            headers = {"Content-Type": "application/x-www-form-urlencoded", "X-Forwarded-For": "192.0.2.1"}
            headers["X-Real-IP"] = "192.0.2.1"
            connection.request("GET" if text is None else "POST", path, text and f"text={text}", headers)
            with connection.getresponse() as response:
                return response.status, response.read().decode(errors="replace")
        except (OSError, HTTPException) as error:
            return 0, repr(error)


@dataclass
class Visits:
    """`failures` has the machine, the status and the body of each request that did not get a 200."""

    saved: list[str] = field(default_factory=list)
    failures: list[tuple[int, int, str]] = field(default_factory=list)
    by_release: dict[int, list[str | None]] = field(default_factory=dict)  # the texts that each has saved
    longest_read: float = 0.0
    longest_write: float = 0.0  # until it is saved, with repetitions

    def wait_for_more(self) -> None:
        count = len(self.saved)
        wait_until(lambda: len(self.saved) > count + 5, "further writes", context=lambda: str(self.failures))


@contextmanager
def visitors(machines: Machines, *numbers: int, domain: str = DOMAIN) -> Iterator[Visits]:
    """Write and read through each of these machines, all the while. At the end, check that no write is lost."""
    visits = Visits()
    stop = threading.Event()

    def visit(number: int, writes: bool) -> None:
        ticks = itertools.count()
        first_try = None
        while not stop.wait(random.uniform(0.5, 1.5)):
            if machines.is_preparing and next(ticks) % 3:  # visits use much of the test's CPU time
                continue
            text = f"{number}-{time.monotonic_ns()}" if writes else None
            began = time.monotonic()
            status, body = request(machines, number, text=text, domain=domain)
            if writes:
                visits.longest_write = max(visits.longest_write, time.monotonic() - (first_try or began))
                first_try = None if status == 200 else first_try or began
            else:
                visits.longest_read = max(visits.longest_read, time.monotonic() - began)
            if status != 200:
                visits.failures.append((number, status, body))
                continue
            visits.by_release.setdefault(json.loads(body)["release"], []).append(text)
            visits.saved += [text] if text else []

    threads = [threading.Thread(target=visit, args=(number, writes)) for number in numbers for writes in (True, False)]
    for thread in threads:
        thread.start()
    try:
        visits.wait_for_more()
        yield visits
        visits.wait_for_more()
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    print(
        f"{len(visits.saved)} writes, {len(visits.failures)} failed requests, "
        f"the longest read took {visits.longest_read:.1f} s, the longest write {visits.longest_write:.1f} s\n"
    )

    def stored() -> set[str]:
        return set(json.loads(request(machines, numbers[0], "/texts/", domain=domain)[1]))

    wait_until(lambda: set(visits.saved) <= stored(), "no write is lost")
