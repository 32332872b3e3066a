"""The tests of a site whose LITEFS is that of production. Nothing is mounted here, but the site's primary responds."""

import os
import subprocess
import sys
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from tests.support.local_server import LocalServer
from tests.support.machine import ROOT

SETTINGS = """
from tests.unit.settings import *
from tests.unit.settings import LITEFS
ROOT_URLCONF = "test_site"
MIDDLEWARE = ["litefs_django.middleware.LiteFSMiddleware", *MIDDLEWARE]
NODES = {{**LITEFS["NODES"], "node2": {{"ADDRESS": "127.0.0.1", "URL": "{url}"}}}}
LITEFS = {{**LITEFS, "PRIMARY": "node2", "NODES": NODES, "SECRET": "x" * 32, "FORWARDING_TIMEOUT": 1}}
"""

TESTS = """
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse
from django.test import RequestFactory, SimpleTestCase, TestCase
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from litefs_django import is_primary, position
from tests.support.project.models import Author

application = get_wsgi_application()  # pytest imports this module before it sets up the test environment

@csrf_exempt
def view(request):
    assert is_primary() and position() is None
    return HttpResponse("here")

urlpatterns = [path("", view)]

class WithoutDatabase(SimpleTestCase):
    def test_post(self):
        assert self.client.post("/").content == b"here"

    async def test_async_post(self):
        assert (await self.async_client.post("/")).content == b"here"

    def test_application(self):
        assert application.get_response(RequestFactory().post("/")).content == b"here"

class WithDatabase(TestCase):
    def test_write(self):
        Author.objects.create(name="new")
        assert connection.is_in_memory_db()
        assert self.client.post("/").content == b"here"
"""


@pytest.fixture
def received() -> Iterator[tuple[str, list[str]]]:
    """Serve as the site's primary. Yield its URL, and the requests that it receives."""
    requests: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            requests.append(self.requestline)
            self.send_error(500)

    with LocalServer(Handler) as server:
        yield server.url, requests


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "command",
    [
        ["django", "test", "test_site.WithoutDatabase"],
        ["pytest", "-p", "no:cacheprovider", "-n", "1", "test_site.py"],
        ["pytest", "-p", "no:cacheprovider", "-k", "WithoutDatabase", "test_site.py"],
    ],
    ids=" ".join,
)
def test_site_with_settings_of_production(tmp_path: Path, received: tuple[str, list[str]], command: list[str]) -> None:
    url, requests = received
    (tmp_path / "site_settings.py").write_text(SETTINGS.format(url=url))
    (tmp_path / "test_site.py").write_text(TESTS)
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "COVERAGE_"))}
    # At its end, pytest deletes the temporary files of earlier runs. After the cluster tests, that takes minutes.
    inherited["TMPDIR"] = str(tmp_path)
    result = subprocess.run(
        [sys.executable, "-m", *command],
        cwd=tmp_path,
        env={**inherited, "DJANGO_SETTINGS_MODULE": "site_settings", "PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert requests == []
    assert not list(tmp_path.glob("*sqlite3*"))


IMPORTS_RUNNERS = """
from concurrent.futures import ThreadPoolExecutor
import django, django.test.utils, pytest_django
from django.core.management.commands import testserver
from litefs_django import is_primary
django.setup()
print(is_primary())

def serve(name, *arguments, **options):
    if name == "runserver":
        print(is_primary(), ThreadPoolExecutor().submit(is_primary).result())

testserver.call_command = serve
django.core.management.call_command("testserver", "fixture", verbosity=0)
"""


@pytest.mark.slow
def test_only_a_runner_that_runs_disables_litefs() -> None:
    """The process inherits the variables of this pytest, too."""
    environment = {**os.environ, "DJANGO_SETTINGS_MODULE": "tests.unit.settings"}
    printed = subprocess.check_output([sys.executable, "-c", IMPORTS_RUNNERS], cwd=ROOT, env=environment, text=True)
    assert printed.splitlines() == ["False", "True True"]
