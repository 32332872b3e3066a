"""Libraries, proxies and servers that change requests between the nodes, or differ from node to node."""

from __future__ import annotations

import http.client
import re
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.forwarding.changing_proxy import ChangingProxy
from tests.cluster.forwarding.conftest import StartSite
from tests.cluster.forwarding.site import Browser, Headers, Reply, Site, send

pytestmark = pytest.mark.cluster

HEADERS = [
    ("Host", "www.example.com"),
    ("Accept", "text/plain"),
    ("Cookie", "a=secretvalue; c=\xe4"),
    ("User-Agent", "test"),
    ("Sentry-Trace", "0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-1"),
    ("X-Dropped", "1"),
    ("X-Forwarded-For", "203.0.113.9"),
    ("X-Latin", "\xc3\xa4"),
]


def assert_same(site: Site, path: str = "/who/%7e/%c3%a4%2F?q=%7e") -> None:
    """Check that the view sees the same request, whether a client sends it to the primary or to a replica."""
    here, there = (node.fetch("POST", path, b"the body", HEADERS) for node in (site.primary, site.replica))
    assert (here.status, there.status) == (200, 200), there
    assert here.json == there.json


@pytest.mark.slow
@pytest.mark.ci_variants("uvicorn")
def test_monitoring(start_site: StartSite, server: str) -> None:
    """Sentry adds headers in http.client and aiohttp, OpenTelemetry only in aiohttp."""
    site = start_site(server, {"TRACING": True})
    assert_same(site)
    assert site.replica.fetch("POST", "/post/", {"name": "posted"}).status == 200
    assert site.replica.fetch("GET", "/write/plain/?name=got").status == 200
    assert site.replica.fetch("POST", "/failing/", {"name": "failing"}).status == 500
    assert site.replica.fetch("POST", "/big/?megabytes=2", b"").body == bytes(range(256)) * 4096 * 2
    assert site.primary.fetch("GET", "/authors/").json["names"] == ["failing", "got", "posted"]
    assert ("OPENTELEMETRY POST" in site.replica.output()) == (server == "uvicorn")
    # The trace continues on the primary. It contains no cookies.
    traces = [
        set(re.findall(r"^SENTRY (\w{32})", node.output(), re.MULTILINE)) for node in (site.primary, site.replica)
    ]
    assert traces[0] & traces[1]
    assert "secretvalue" not in site.primary.output()


@pytest.fixture
def behind_proxy(start_site: StartSite, server: str) -> Iterator[tuple[Site, ChangingProxy]]:
    """Start a site whose replicas reach the primary through a proxy."""
    site = start_site(server)
    with ChangingProxy(site.primary.port) as proxy:
        site.replica.litefs["NODES"][site.primary.name]["URL"] = proxy.url
        site.replica.stop()
        site.start()
        yield site, proxy


@pytest.mark.slow
def test_proxy_between_nodes(behind_proxy: tuple[Site, ChangingProxy]) -> None:
    site, proxy = behind_proxy
    assert_same(site)
    assert b"affinity=1" in proxy.seen[0]
    assert b"x-dropped" not in proxy.seen[0].lower()
    browser = Browser()
    assert browser.get(site.replica, "/session/").json == {"node": site.primary.name, "count": 1}
    assert browser.get(site.replica, "/session/").json == {"node": site.primary.name, "count": 2}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("replica", "primary"), [("gunicorn", "uvicorn"), ("uvicorn", "gunicorn"), ("runserver", "gunicorn")]
)
def test_different_servers(start_site: StartSite, replica: str, primary: str) -> None:
    """While a site changes its server, node by node."""
    site = start_site(replica)
    before = site.replica.fetch("POST", "/who/a/%c3%a4%2F?q=%7e", b"", HEADERS).json
    site.primary.stop()
    site.primary.server = primary
    site.start()
    assert site.replica.fetch("POST", "/who/a/%c3%a4%2F?q=%7e", b"", HEADERS).json == before | {"ours": []}


@pytest.mark.slow
@pytest.mark.parametrize("server", ["runserver", "gunicorn", "uvicorn"])
def test_force_script_name(start_site: StartSite, server: str) -> None:
    """runserver does not provide the original path."""
    site = start_site(server, {"FORCE_SCRIPT_NAME": "/site"})
    assert_same(site, "/who/")
    if server == "uvicorn":  # the proxy may keep the prefix
        assert_same(site, "/site/who/")
        assert site.replica.fetch("POST", "/site/who/", b"").json["path"] == "/site/who/"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("server", "options", "headers", "path"),
    [("uvicorn", ["--root-path=/site"], [], "/who/"), ("gunicorn", [], [("SCRIPT_NAME", "/site")], "/site/who/")],
)
def test_path_prefix(start_site: StartSite, server: str, options: list[str], headers: Headers, path: str) -> None:
    """The server adds it to the path, or the proxy sends it."""
    site = start_site(server)
    for node in site.nodes:
        node.stop()
        node.options = options
    site.start()
    for node in (site.primary, site.replica):
        assert node.fetch("POST", path, b"", headers).json["path"] == "/site/who/"


@pytest.mark.slow
def test_csrf_cookie_domain(start_site: StartSite, tmp_path: Path) -> None:
    """Django compares Referer with this domain and the port of the server, which a Unix socket does not have."""
    settings = {"CSRF_COOKIE_DOMAIN": "www.example.com", "SECURE_PROXY_SSL_HEADER": ["HTTP_X_FORWARDED_PROTO", "https"]}
    site = start_site("gunicorn", settings)
    for node in (site.primary, site.replica):
        path = tmp_path / f"{node.name}.sock"
        node.stop()
        node.options = [f"--bind=unix:{path}"]
        site.start()
        assert log_in(path).status == 200


def log_in(path: Path) -> Reply:
    """Send a wrong password through a Unix socket, as a proxy with TLS does."""
    token = "x" * 32
    headers = [("Host", "www.example.com"), ("X-Forwarded-Proto", "https"), ("Referer", "https://www.example.com/")]
    connection = http.client.HTTPConnection("www.example.com")
    with socket.socket(socket.AF_UNIX) as connection.sock:
        connection.sock.connect(str(path))
        form = {"username": "x", "password": "x", "csrfmiddlewaretoken": token}
        send(connection, "POST", "/admin/login/", form, [*headers, ("Cookie", f"csrftoken={token}")])
        response = connection.getresponse()
        return Reply(response.status, response.getheaders(), response.read())
