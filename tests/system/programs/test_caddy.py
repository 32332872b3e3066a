"""The templates for Caddy, with the real program on this machine's loopback interface."""

import os
import socket
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest

from litefs_django.cluster.peers.certificates import issue_for_https
from litefs_django.deploy.common.visit import PROXY_FIX
from litefs_django.deploy.layout import SiteLayout
from litefs_django.deploy.packing.rendering import render
from tests.support.caddy import caddy_program
from tests.support.local_server import LocalServer
from tests.support.machine import free_ports, wait_until
from tests.unit.deploy.disk import write

Get = Callable[..., tuple[int, str, str]]

PROXY = "127.0.0.2"
VISITOR = "127.0.0.3"
# The visitor's address, by the X-Forwarded-For of a trusted proxy.
CLIENTS = {
    "198.51.100.1": "198.51.100.1",
    "203.0.113.9, 198.51.100.1": "198.51.100.1",
    "203.0.113.9,198.51.100.1, 2001:db8::5": "198.51.100.1",
    "198.51.100.1:5000": "198.51.100.1",
    "[2001:0db9::1]:5000": "2001:db9::1",
}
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
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        names = (
            ["X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto"] if self.path.endswith("client") else ["Host"]
        )
        if self.path.startswith("/LITEFS"):
            names = []
        if self.path == "/waited":
            names = ["Litefs-Waited"]
        self.wfile.write("|".join(self.headers.get(name, "") for name in names).encode())


def render_caddyfiles(project: Path, values: dict[str, object], suffix: str = "") -> dict[str, str]:
    """Return the files of /etc/caddy by their names, as `place_caddyfiles` in caddy.sh installs them."""
    templates = {
        f"{name}{suffix}.Caddyfile": f"{name}.Caddyfile" for name in ("options", "proxies", "routes", "public")
    }
    templates |= {"Caddyfile": "shared.Caddyfile", f"nodes{suffix}.Caddyfile": "Caddyfile"}
    return {name: render(project, template, values) for name, template in templates.items()}


def write_files(directory: Path, server: str, *, has_peers: bool, shared_static: Sequence[str] = ()) -> list[int]:
    """Return the ports for visitors, with and without TLS, and those for nodes, of this machine and of its peer."""
    *ports, other = all_ports = free_ports(4)
    write(directory, {name: name for name in IS_IMMUTABLE})
    deploy = {"domains": ["site.test", "old.test"], "redirects": {"old.test": "site.test"}}
    deploy |= {"private_proxies": [PROXY], "trusted_proxies": [PROXY, "2001:db8::/64"]}
    peers = [f"localhost:{other}"] if has_peers else []
    write_site(directory, SiteLayout(), server, ports, deploy=deploy, peers=peers, shared_static=shared_static)
    return all_ports


def write_site(directory: Path, site: SiteLayout, server: str, ports: Sequence[int], **values: Any) -> None:
    """Write the files of one site, and the shared one. `values` are for the templates."""
    public, plain, own = ports
    domains = values["deploy"]["domains"]
    identity = issue_for_https("web1", ("secret" + site.SUFFIX,), "localhost", *domains)
    files = {
        site.NODE_CERTIFICATE.name: identity.key_and_certificate,
        site.AUTHORITY.name: identity.authorities,
        "litefs_deploy/public.Caddyfile": '{% extends "public.Caddyfile" %}'
        "{% block tls %}tls {{ layout.NODE_CERTIFICATE }} {{ layout.NODE_CERTIFICATE }}{% endblock %}",
    }
    write(directory, files)
    layout = site.for_templates() | {"PROXY_PORT": own, "PUBLIC_PORT": public, "PUBLISHED": directory}
    layout |= {
        "PAUSED": directory / "p",
        "HOLD_VISITORS": directory / "leaving",
        "READY_SECONDS": directory / "seconds",
    }
    values |= {
        "site": {"static_prefix": "/static/", "extras": ["prometheus"]},
        "layout": layout,
        "proxy_fix": PROXY_FIX,
        "node": "localhost",
        "static_releases": ("current", "next", "previous"),
    }
    replacements = {
        "admin unix//var/lib/caddy/admin.socket": "admin off\ndefault_bind 127.0.0.1",
        "disable_redirects": "off",
        "health_checker.active": "nothing",  # the log shows when Caddy has checked the nodes
        **{f"https://{domain} ": f"https://{domain}:{public} " for domain in domains},
        f"localhost{site.HOST_SUFFIX}": "localhost",
        "servers :80 ": f"servers :{plain} ",
        "servers :": "servers 127.0.0.1:",
        "http://:80": f"http://:{plain}",
        f"unix/{site.SOCKET}": server,
        "/etc/caddy": str(directory),
        "/var/log/caddy": str(directory),
    }
    for name, text in render_caddyfiles(directory, values, site.SUFFIX).items():
        for old, new in replacements.items():
            text = text.replace(old, new)
        (directory / name).write_text(text)


def grant_lease(directory: Path) -> None:
    """Let Caddy take the short way for the rest of the test."""
    (directory / "seconds").mkdir()
    for second in range(now := int(time.time()), now + 600):
        (directory / "seconds" / str(second)).touch()


@contextmanager
def running(program: str, directory: Path) -> Iterator[subprocess.Popen[bytes]]:
    variables = {"PATH": os.environ["PATH"], "HOME": str(directory)}
    with (
        (directory / "log").open("w") as output,
        subprocess.Popen([program, "run"], cwd=directory, env=variables, stderr=output) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture
def program() -> str:
    return str(caddy_program())


@pytest.fixture(params=["alone", "short way", "long way"])
def get(request: pytest.FixtureRequest, program: str, tmp_path: Path) -> Iterator[Get]:
    """Returns the status, Cache-Control, and the body or the target of a redirect."""

    def get(path: str, host: str = "site.test", source: str = "127.0.0.1", **headers: str) -> tuple[int, str, str]:
        context = ssl.create_default_context(cafile=tmp_path / "litefs-authority.pem")
        context.check_hostname = host == "site.test"
        with suppress(ConnectionError), closing(HTTPConnection(host)) as connection:
            is_plain = path.startswith("http:")
            connection.sock = socket.create_connection(("127.0.0.1", plain_port if is_plain else port), 30, (source, 0))
            if not is_plain:
                connection.sock = context.wrap_socket(connection.sock, server_hostname=host)
            headers = {name.replace("_", "-"): value for name, value in headers.items()}
            connection.request("GET", path.replace(" ", "%20"), headers=headers)
            with connection.getresponse() as response:
                text = response.getheader("Location") or response.read().decode()
                return response.status, response.getheader("Cache-Control", ""), text
        return 0, "", ""

    log = tmp_path / "log"
    with LocalServer(Server) as server:
        shared = ["charts"] if request.param == "short way" else []
        port, plain_port, *_ = write_files(
            tmp_path, server.url, has_peers=request.param != "alone", shared_static=shared
        )
        if request.param == "short way":
            grant_lease(tmp_path)
        with running(program, tmp_path) as process:
            wait_until(lambda: process.poll() or get("/")[0] == 200, "Caddy answers", context=log.read_text)
            assert process.poll() is None, log.read_text()
            if request.param == "long way":  # the other node is down, and each check logs that
                wait_until(lambda: log.read_text().count("connection refused") > 2, "Caddy has checked the nodes")
            yield get


def test_templates(get: Get, tmp_path: Path) -> None:
    check_host_and_static_files(get)
    assert get("/static/charts/a.png") == (200, "", "site.test")
    check_proxies(get)
    check_redirects(get)
    check_own_urls(get, tmp_path / "p")


def check_proxies(get: Get) -> None:
    proxied = {"X_Forwarded_For": "192.0.2.1", "X_Forwarded_Proto": "https", "X_Forwarded_Host": "forged"}
    assert get("/client", source=VISITOR, **proxied)[2] == f"{VISITOR}|site.test|https"
    assert get("/waited", Litefs_Waited="9") == (200, "", "")
    assert get("/client", source=PROXY)[2] == f"{PROXY}|site.test|https"
    for chain, client in CLIENTS.items():
        for url in ("/client", "http://site.test/client"):
            assert get(url, source=PROXY, **proxied | {"X_Forwarded_For": chain})[2] == f"{client}|site.test|https"
    assert get("http://site.test/litefs/readiness", source=PROXY, **proxied)[0] == 404
    assert get("http://site.test/", source=PROXY, X_Forwarded_Proto="http")[0] == 308
    assert get("http://site.test/", **proxied) == (508, "", f"This site would redirect in a loop. {PROXY_FIX}")


def check_redirects(get: Get) -> None:
    for path in ("/", "/a%2Fb/%C3%A4?c=d&e=%20", "//other.test/", "/static/css/a.css"):
        assert get(path, "old.test") == (308, "", f"https://site.test{path}")
    assert get("http://old.test/a", "old.test", PROXY, X_Forwarded_Proto="https")[2] == "https://site.test/a"
    assert get("/litefs/serving", "old.test") == (200, "", "old.test")
    assert get("/litefs/readiness", "old.test")[0] == 404


def check_own_urls(get: Get, paused: Path) -> None:
    """A client that names an address sends no name in its handshake."""
    for host in ("site.test", "127.0.0.1"):
        for path in ("/litefs/serving", "/litefs/metrics", f"http://{host}/litefs/serving"):
            assert get(path, host) == (200, "", host)
    assert [get(path, "127.0.0.1")[0] for path in ("/", "/litefs/readiness")] == [421, 421]
    assert [get(f"/litefs/{name}")[0] for name in ("dns", "generation", "readiness", "serving/../dns")] == [404] * 4
    assert get("http://site.test/litefs/metrics")[0] == 308
    assert get("http://site.test/litefs/serving?client")[2] == "127.0.0.1|site.test|https"
    assert get("/LITEFS/serving")[2] == get("/LITEFS/metrics")[2] == "site.test"  # the server gets the usual spelling
    paused.touch()
    assert get("/litefs/serving") == get("http://site.test/litefs/serving") == (200, "no-store", "")
    paused.with_name("leaving").touch()
    assert [get("/litefs/serving")[0], get("/")[0]] == [503, 200]


def check_host_and_static_files(get: Get) -> None:
    assert get("/") == (200, "", "site.test")
    assert get("http://site.test/")[0] == 308
    for name, is_immutable in IS_IMMUTABLE.items():
        cache_control = "public, max-age=31536000, immutable" if is_immutable else ""
        assert get(name[name.index("/") :]) == (200, cache_control, name)
    for name in ("css/a.ba9876543210.css", "CACHE/css/output.ba9876543210.css", "css/*.0123456789ab.css"):
        assert get(f"/static/{name}") == (200, "", "site.test"), "the site gets the request"
