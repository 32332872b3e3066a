"""The templates for Caddy, with the real program on this machine's loopback interface."""

from __future__ import annotations

import os
import socket
import ssl
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from litefs_django._litefs.peers.certificates import issue_for_https
from litefs_django.deploy.rendering import render
from tests.support.local_server import LocalServer
from tests.support.machine import conda_package, free_ports, wait_until
from tests.support.requirements import require_program

Get = Callable[[str], tuple[int, str, str]]

IS_IMMUTABLE = {
    "current/static/staticfiles.json": False,
    "current/static/css/a.css": False,
    "current/static/css/a.0123456789ab.css": True,
    "current/static/only the copy.0123456789ab.js": True,
    "current/static/report.pdf": False,
    "current/static/report.202612241800.pdf": False,
    "current/static/report.202612241800.0123456789ab.pdf": True,
    "previous/static/no_manifest.0123456789ab.css": False,
    "previous/static/CACHE/css/output.0123456789ab.css": True,
}


class Server(BaseHTTPRequestHandler):
    readiness = 200

    def do_GET(self) -> None:
        self.send_response(self.readiness if self.path == "/litefs/readiness" else 200)
        self.end_headers()
        self.wfile.write(self.headers["Host"].encode())


def write_files(directory: Path, server: str, *, has_peers: bool) -> tuple[int, int]:
    """Return the ports for visitors, with and without TLS."""
    public, plain, own, other = free_ports(4)
    identity = issue_for_https("web1", ("secret",), "localhost", "site.test")
    files = {name: name for name in IS_IMMUTABLE} | {
        "litefs-node.pem": identity.key_and_certificate,
        "litefs-authority.pem": identity.authorities,
        "litefs_deploy/public.Caddyfile": '{% extends "public.Caddyfile" %}'
        "{% block tls %}tls /etc/caddy/litefs-node.pem /etc/caddy/litefs-node.pem{% endblock %}",
    }
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    values = {
        "site": {"static_prefix": "/static/"},
        "deploy": {"domains": [f"site.test:{public}"]},
        "layout": {"PROXY_PORT": own, "HOST_SUFFIX": "", "MAX_WAIT": 60},
        "node": "localhost",
        "peers": [f"localhost:{other}"] * has_peers,
        "static_releases": ("current", "next", "previous"),
    }
    replacements = {
        "admin unix//var/lib/caddy/admin.socket": "admin off\ndefault_bind 127.0.0.1",
        "disable_redirects": "off",
        "servers :": "servers 127.0.0.1:",
        "http://:80": f"http://:{plain}",
        "unix//run/litefs-site.socket": server,
        "/etc/caddy": str(directory),
        "/srv/litefs-site": str(directory),
    }
    for name in ("Caddyfile", "public.Caddyfile"):
        text = render(directory, name, values)
        for old, new in replacements.items():
            text = text.replace(old, new)
        (directory / name).write_text(text)
    return public, plain


@pytest.fixture(params=["Debian's", "2.11"])
def program(request: pytest.FixtureRequest) -> str:
    require_program("micromamba" if request.param == "2.11" else "caddy")
    return str(conda_package("caddy=2.11") / "caddy") if request.param == "2.11" else "caddy"


@pytest.fixture(params=["alone", "ready", "migrating"])
def get(request: pytest.FixtureRequest, program: str, tmp_path: Path) -> Iterator[Get]:
    """Returns the status, Cache-Control and the body."""

    def get(path: str) -> tuple[int, str, str]:
        context = ssl.create_default_context(cafile=tmp_path / "litefs-authority.pem")
        with suppress(ConnectionError), closing(HTTPConnection("site.test")) as connection:
            if path.startswith("http:"):
                connection.sock = socket.create_connection(("127.0.0.1", plain_port))
            else:
                plain = socket.create_connection(("127.0.0.1", port))
                connection.sock = context.wrap_socket(plain, server_hostname="site.test")
            connection.request("GET", path.replace(" ", "%20"))
            with connection.getresponse() as response:
                return response.status, response.getheader("Cache-Control", ""), response.read().decode()
        return 0, "", ""

    log, readiness = tmp_path / "log", 503 if request.param == "migrating" else 200
    with LocalServer(type("Server", (Server,), {"readiness": readiness})) as server, log.open("w") as output:
        port, plain_port = write_files(tmp_path, server.url, has_peers=request.param != "alone")
        variables = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}
        with subprocess.Popen([program, "run"], cwd=tmp_path, env=variables, stderr=output) as process:
            try:
                wait_until(lambda: process.poll() or get("/")[0] == 200, "Caddy answers", context=log.read_text)
                assert process.poll() is None, log.read_text()
                if request.param != "alone":  # the other node is down, and each check logs that
                    wait_until(lambda: log.read_text().count("connection refused") > 2, "Caddy has checked the nodes")
                yield get
            finally:
                process.kill()


def test_host_and_static_files(get: Get) -> None:
    assert get("/") == (200, "", "site.test")
    assert get("http://site.test/")[0] == 308
    for name, is_immutable in IS_IMMUTABLE.items():
        assert get(name[name.index("/") :]) == (200, "public, max-age=31536000, immutable" * is_immutable, name)
    for name in ("css/a.ba9876543210.css", "CACHE/css/output.ba9876543210.css", "css/*.0123456789ab.css"):
        assert get(f"/static/{name}") == (404, "", "")
