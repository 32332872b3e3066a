"""Uses each extra in an environment that has nothing else. test_distributions.py does that for `build`."""

import asyncio
import json
import signal
import subprocess
from collections.abc import Iterator
from configparser import ConfigParser
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from textwrap import dedent
from urllib.request import urlopen

import aiohttp
import pytest

from tests.support.local_server import LocalServer
from tests.support.machine import ROOT, wait_until
from tests.support.network import Network, network_problem
from tests.support.plain import select
from tests.support.requirements import require
from tests.system.package.test_distributions import HERE, Installation, run, wheel_for

SITE = """
    SECRET_KEY = "k" * 50
    LITEFS["SECRET"] = "s" * 50
    ALLOWED_HOSTS = ["*"]
    MIDDLEWARE = ["litefs_django.middleware.LiteFSMiddleware"]
    ROOT_URLCONF = "urls"
"""
URLS = """
    from django.conf import settings
    from django.http import HttpResponse
    from django.urls import path
    urlpatterns = [path("", lambda request: HttpResponse(f"served by {settings.LITEFS['NODE']}"))]
"""
RESTORE = """
    import subprocess, sys, time
    deadline = time.monotonic() + 60
    while subprocess.call([sys.executable, "-m", "django", "litefs_restore", "default", "--output=restored"]):
        assert time.monotonic() < deadline
"""
ECHO = """
    pages = application
    async def application(scope, receive, send):
        if scope["type"] != "websocket":
            return await pages(scope, receive, send)
        await receive()
        await send({"type": "websocket.accept"})
        await send({"type": "websocket.send", "text": (await receive())["text"]})
        await receive()
"""


@pytest.fixture
def alone(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Installation]:
    """The extra that the test's name ends with. After the installation, the test has no route out."""
    require(network_problem())
    extra = request.node.name.removeprefix("test_")
    site = Installation(tmp_path, f"{wheel_for(HERE)}{'' if extra.endswith('no_extra') else f'[{extra}]'}")
    add(site, "settings.py", SITE)
    add(site, "urls.py", URLS)
    with Network(1) as network, network.visiting(1):
        yield site


def add(site: Installation, name: str, code: str) -> None:
    with (site.directory / name).open("a") as file:
        file.write(f"{dedent(code)}\n")


def on_node(site: Installation, code: str, *options: str) -> str:
    return site.manage("litefs_run", *options, "--", site.python, "-m", "django", "shell", "-c", dedent(code))


@contextmanager
def serving(site: Installation, *arguments: str | Path) -> Iterator[None]:
    """Run Python with these arguments, and wait until the node on port 8001 is ready."""

    def is_ready() -> bool:
        assert process.poll() is None
        with suppress(OSError), urlopen("http://127.0.0.1:8001/litefs/readiness", timeout=10):
            return True
        return False

    with subprocess.Popen([site.python, *arguments], env=site.environment, cwd=site.directory) as process:
        try:
            wait_until(is_ready, "the node is ready", timeout=200)
            yield
        finally:
            process.send_signal(signal.SIGINT)


def test_each_extra_has_a_test() -> None:
    config = ConfigParser()
    config.read(ROOT / "setup.cfg")
    extras = [name.replace("-", "_") for name in config["options.extras_require"]]
    assert [extra for extra in extras if f"test_{extra}" not in globals()] == ["build"]


def test_local(alone: Installation) -> None:
    async def echo() -> str:
        async with aiohttp.ClientSession() as client, client.ws_connect("ws://127.0.0.1:8001/") as socket:
            await socket.send_str("hello")
            return await socket.receive_str()

    del alone.environment["DJANGO_SETTINGS_MODULE"]
    alone.manage("startproject", "chat")
    alone.directory /= "chat"
    add(alone, "chat/settings.py", 'INSTALLED_APPS += ["litefs_django"]\nASGI_APPLICATION = "chat.asgi.application"')
    add(alone, "chat/asgi.py", ECHO)
    with serving(alone, "manage.py", "litefs_local"):
        assert asyncio.run(echo()) == "hello"


@pytest.mark.exhaustive
def test_forwarding_under_asgi_needs_no_extra(alone: Installation) -> None:
    nodes = {
        f"web{number}": {"ADDRESS": "127.0.0.1", "RELAY_PORT": 9000 + number, "URL": f"http://127.0.0.1:800{number}"}
        for number in (1, 2)
    }
    add(alone, "settings.py", f'LITEFS.update(NODES={nodes}, PRIMARY="web1", NODE="web1")')
    add(alone, "settings.py", 'LITEFS["DRAIN_TIME"] = 0')
    add(alone, "replica.py", 'from settings import *\nLITEFS["NODE"] = "web2"')
    add(alone, "replica.py", 'for key in ("MOUNT_PATH", "DATA_PATH", "RUN_PATH"): LITEFS[key] += "2"')
    code = """
        import asyncio, django.core.asgi
        async def send(message):
            print(message)
        async def post():
            messages = asyncio.Queue()
            messages.put_nowait({"type": "http.request"})
            scope = dict(type="http", method="POST", scheme="http", path="/", raw_path=b"/", query_string=b"")
            scope |= dict(headers=[(b"host", b"shop.test")], client=("127.0.0.1", 1), server=("127.0.0.1", 8002))
            await django.core.asgi.get_asgi_application()(scope, messages.get, send)
        asyncio.run(post())
    """
    server = (alone.python, "-m", "django", "runserver", "--noreload", "8001")
    with serving(alone, "-m", "django", "litefs_run", "--bootstrap", "--migrate", "--", *server):
        assert "served by web1" in on_node(alone, code, "--settings=replica")


def test_backup(alone: Installation) -> None:
    """tests/system/programs/backup has a real object storage. A directory does not use its client."""

    class Storage(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Length", "6")
            self.end_headers()
            self.wfile.write(b"stored")

    (alone.directory / "backup").mkdir()
    alone.shows_that_it_runs()  # so that the first snapshot has the row
    add(alone, "settings.py", f'LITEFS["BACKUP"] = "file://{alone.directory}/backup"')
    on_node(alone, RESTORE)
    assert select(alone.directory / "restored", "SELECT value FROM t") == ["written"]
    with LocalServer(Storage) as server:
        url = f"s3://bucket/site?endpoint={server.url}&region=us-east-1"
        code = f"from litefs_django.backup.bucket import Bucket\nprint(Bucket({url!r}).read('file'))"
        keys = {"AWS_ACCESS_KEY_ID": "fake", "AWS_SECRET_ACCESS_KEY": "fake"}
        assert "stored" in run(alone.python, "-c", code, environment=keys, cwd=alone.directory)


@pytest.mark.exhaustive
def test_prometheus(alone: Installation) -> None:
    add(alone, "settings.py", 'LITEFS["METRICS"] = {}')
    code = "import django.test\nprint(django.test.Client().get('/litefs/metrics').text)"
    assert "# TYPE litefs_" in on_node(alone, code)


@pytest.mark.exhaustive
def test_django_prometheus(alone: Installation) -> None:
    add(alone, "settings.py", 'LITEFS["METRICS"] = {}\nINSTALLED_APPS += ["django_prometheus"]')
    code = """
        import django.db, django.test
        django.db.connection.cursor().execute("SELECT 1")
        print(django.test.Client().get("/litefs/metrics").text)
    """
    assert 'django_db_execute_total{alias="default"' in on_node(alone, code)
    # pip keeps any installed Django if no package limits its version.
    code = "from importlib.metadata import requires\nprint(requires('django-prometheus'))"
    assert "django" not in run(alone.python, "-c", code).lower()


@pytest.mark.exhaustive
def test_alerts(alone: Installation) -> None:
    received = []

    class Chat(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            received.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(200)
            self.end_headers()

    with LocalServer(Chat) as server:
        alerts = {"SITE": "shop.test", "URLS": [server.url.replace("http:", "json:")]}
        add(alone, "settings.py", f'LITEFS["ALERTS"] = {alerts}')
        alone.manage("litefs_alerts", "--test")
    (message,) = received
    assert "shop.test" in message["title"]


@pytest.mark.exhaustive
def test_dns(alone: Installation) -> None:
    class PowerDns(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            records = {"name": "shop.test.", "type": "A", "ttl": 60, "records": [{"content": "192.0.2.7"}]}
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"rrsets": [records]}).encode())

    with LocalServer(PowerDns) as server:
        code = f"""
            from litefs_django.deploy.records import files, providers, request, service
            options = dict(auth_token="fake", pdns_server={server.url!r})
            providers.check_options("powerdns", options, ".env")
            zones = {{"shop.test": "shop.test"}}
            config = files.Config(provider="powerdns", options=options, ttl=60, zones=zones, machines={{}})
            print(request.request("list", config, "shop.test"))
        """
        assert "192.0.2.7" in alone.manage("shell", "-c", dedent(code))
