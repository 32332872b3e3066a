"""A process that serves visitors changes nothing in the standard library, and has no audit hook.

This test is here because the site needs a shared directory.
"""

import json
import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from django.core.files.base import ContentFile
from django.test.client import BOUNDARY, MULTIPART_CONTENT, encode_multipart

from litefs_django.deploy.node_settings import SHARED_STORAGE
from tests.support.applications import web_server
from tests.support.cluster import Cluster
from tests.support.endpoint import Endpoint
from tests.support.machine import ROOT, free_ports
from tests.support.node import Node

# The option keeps the tests' fork server from starting this process with packages that are imported already.
PYTHON = [sys.executable, "-Xutf8", "-c"]
START = "from tests.support import stdlib_watch; stdlib_watch.start()\n"
RUN_MODULE = "import runpy, sys; del sys.argv[:2]; runpy.run_module(sys.argv[0], run_name='__main__')"

FOR_THREADS_OF_VIEWS = {"threading.Thread.start", "concurrent.futures.thread.ThreadPoolExecutor.submit"}

VIEWS = "tests.support.project.watched_views"
BACKENDS = {"default": SHARED_STORAGE, "database": "litefs_django.files.storage.DatabaseStorage"}
SESSIONS = "django.contrib.sessions.middleware.SessionMiddleware"
BOTH = {
    "EMAIL_BACKEND": "django.core.mail.backends.locmem.EmailBackend",
    "ALLOWED_HOSTS": ["*"],
    "MEDIA_URL": "/media/",
}
OURS = BOTH | {
    "MIDDLEWARE": ["litefs_django.middleware.LiteFSMiddleware", SESSIONS],
    "STORAGES": {alias: {"BACKEND": backend} for alias, backend in BACKENDS.items()},
    "ROOT_URLCONF": "litefs_django.files.deployed_urls",
    "SITE_URLCONF": VIEWS,
    "LITEFS_DEPLOY": {"DOMAINS": ["127.0.0.1"]},
}
PLAIN = BOTH | {
    "PAGES": "visits",
    "INSTALLED_APPS": ["django.contrib.sessions", "tests.support.project"],
    "MIDDLEWARE": [SESSIONS],
    "STORAGES": {alias: {"BACKEND": "django.core.files.storage.FileSystemStorage"} for alias in BACKENDS},
    "ROOT_URLCONF": VIEWS,
}

# Other packages import typing_extensions on older versions of Python, and it patches these.
OF_TYPING_EXTENSIONS = {"typing._check_generic", "typing._collect_parameters"}


class Server(Endpoint):
    """A watched server beside those of the nodes."""

    def __init__(self, name: str, port: int) -> None:
        self.name = name
        self.port = port

    @contextmanager
    def running(self, kind: str, node: Node, litefs: dict[str, Any], django: dict[str, Any]) -> Iterator[None]:
        _, *arguments = web_server(kind, f"{self.address}:{self.port}")
        settings = {"LITEFS_TEST_LITEFS": json.dumps(litefs), "LITEFS_TEST_SETTINGS": json.dumps(django)}
        with node.popen([*PYTHON, START + RUN_MODULE, *arguments], env=node.variables() | settings) as process:
            try:
                yield
            finally:
                os.killpg(process.pid, signal.SIGKILL)

    def answers(self) -> bool:
        with suppress(OSError):
            return self.fetch("GET", "/read/").status == 200
        return False

    def changes(self) -> set[str]:
        return set(self.fetch("GET", "/changes/").json["changes"])


def visit(server: Server, nodes: Cluster, alias: str) -> str:
    """Write, upload and download. Return the URL of the upload."""
    assert server.fetch("GET", "/write/").status == 200
    assert server.fetch("POST", "/write/", b"").status == 200
    form = encode_multipart(BOUNDARY, {"file": ContentFile(b"text", "a.txt")})
    saved = server.fetch("POST", f"/upload/{alias}/", form, [("Content-Type", MULTIPART_CONTENT)]).json
    nodes.wait_equal()
    nodes.wait_equal("litefs_directories.sqlite3")
    assert server.fetch("GET", f"/download/{alias}/{saved['name']}").body == b"text"
    return saved["url"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("alias", BACKENDS)
@pytest.mark.parametrize(("worker", "plain_server"), [("wsgi", "gunicorn"), ("asgi", "uvicorn")])
def test_a_server_changes_only_what_plain_django_does(
    nodes: Cluster, worker: str, plain_server: str, alias: str, tmp_path: Path
) -> None:
    primary, replica, plain = map(Server, ("primary", "replica", "plain"), free_ports(3), strict=True)
    with closing(sqlite3.connect(nodes.primary.database())) as source:
        source.execute("VACUUM INTO ?", [str(tmp_path / "plain.sqlite3")])
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "plain.sqlite3")}
    members = nodes.primary.litefs["NODES"] | {nodes.primary.name: nodes.primary.member | {"URL": primary.url}}
    with ExitStack() as stack:
        for server, node in ((primary, nodes.primary), (replica, nodes.replica)):
            litefs: dict[str, Any] = node.litefs | {"NODES": members, "METRICS": {}}
            # DatabaseStorage refuses to save on a deployed site with a shared MEDIA_ROOT.
            django = node.django | OURS | {"LITEFS_SHARES_MEDIA_ROOT": alias == "default"}
            stack.enter_context(server.running(worker, node, litefs, django))
        django = PLAIN | {"DATABASE": database, "MEDIA_ROOT": str(tmp_path / "media")}
        stack.enter_context(plain.running(plain_server, nodes.primary, {}, django))
        nodes.wait_for(lambda: primary.answers() and replica.answers() and plain.answers(), "the servers answer")

        visit(plain, nodes, alias)
        expected = plain.changes() | OF_TYPING_EXTENSIONS | FOR_THREADS_OF_VIEWS
        assert not [name for name in expected if "hook" in name]
        for server in (replica, primary):
            upload_url = visit(server, nodes, alias)
            if alias == "default":
                assert server.fetch("GET", upload_url).status == 200
            for url in ("/litefs/liveness", "/litefs/readiness", "/litefs/metrics"):
                assert server.fetch("GET", url).status == 200
        assert replica.changes() - expected == set()
        assert primary.changes() - expected == set()


def test_the_watch_finds_each_kind_of_change() -> None:
    program = """
import http.client, logging, os, pathlib, socket, sys, tempfile
tempfile.gettempdir()
os.rmdir = print
pathlib.Path.added = print
http.client._MAXHEADERS = 1000
logging.setLogRecordFactory(lambda: None)
socket.setdefaulttimeout(1)
sys.addaudithook(lambda event, arguments: None)
print(*stdlib_watch.changes(), sep="\\n")
"""
    found = subprocess.check_output([*PYTHON, START + program], cwd=ROOT, text=True).splitlines()
    assert found == [
        "audit hook of __main__",
        "http.client._MAXHEADERS",
        "logging._logRecordFactory",
        "os.rmdir",
        "pathlib.Path.added",
        "socket.setdefaulttimeout()",
    ]
