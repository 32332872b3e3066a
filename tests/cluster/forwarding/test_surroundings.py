"""Libraries, proxies and servers that change requests between the nodes, or differ from node to node."""

import http.client
import re
import socket
from pathlib import Path

import pytest

from tests.cluster.forwarding.changing_proxy import ChangingProxy
from tests.support.cluster import Cluster
from tests.support.endpoint import Headers, Reply, send
from tests.support.fixtures import Serve
from tests.support.pages import add_author, authors
from tests.support.visitor import Visitor

pytestmark = pytest.mark.slow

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


def assert_same(site: Cluster, path: str = "/who/%7e/%c3%a4%2F?q=%7e") -> None:
    """Check that the view sees the same request, whether a client sends it to the primary or to a replica."""
    here, there = (node.fetch("POST", path, b"the body", HEADERS) for node in (site.primary, site.replica))
    assert (here.status, there.status) == (200, 200), there
    assert here.json == there.json


def test_monitoring(cluster: Cluster, serve: Serve, server: str) -> None:
    """Sentry adds its headers in http.client, and the middleware adds those of OpenTelemetry."""
    serve(server, django={"TRACING": True})
    assert_same(cluster)
    assert add_author(cluster.replica, "posted").status == 200
    assert cluster.replica.fetch("GET", "/write/plain/?name=got").status == 200
    assert cluster.replica.fetch("POST", "/failing/", {"name": "failing"}).status == 500
    assert cluster.replica.fetch("POST", "/big/?megabytes=2", b"").body == bytes(range(256)) * 4096 * 2
    assert authors(cluster.primary) == ["failing", "got", "posted"]
    assert "OPENTELEMETRY POST" in cluster.replica.output()
    # The trace continues on the primary. It contains no cookies.
    traces = [set(re.findall(r"SENTRY (\w{32})", node.output())) for node in (cluster.primary, cluster.replica)]
    assert traces[0] & traces[1]
    assert "secretvalue" not in cluster.primary.output()


def test_proxy_between_nodes(cluster: Cluster, serve: Serve, server: str) -> None:
    with ChangingProxy(cluster.primary.port) as proxy:
        serve(server, urls={cluster.primary: proxy.url})
        assert_same(cluster)
        assert b"affinity=1" in proxy.seen[0]
        assert b"x-dropped" not in proxy.seen[0].lower()
        browser = Visitor()
        for count in (1, 2):
            assert browser.get(cluster.replica, "/session/").json == {"node": cluster.primary.name, "count": count}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("replica", "primary"), [("gunicorn", "uvicorn"), ("uvicorn", "gunicorn"), ("runserver", "gunicorn")]
)
def test_different_servers(cluster: Cluster, serve: Serve, replica: str, primary: str) -> None:
    """While a site changes its server, node by node."""
    serve(replica)
    before = cluster.replica.fetch("POST", "/who/a/%c3%a4%2F?q=%7e", b"", HEADERS).json
    serve(primary, cluster.primary)
    assert cluster.replica.fetch("POST", "/who/a/%c3%a4%2F?q=%7e", b"", HEADERS).json == before | {"ours": []}


@pytest.mark.exhaustive
@pytest.mark.parametrize("server", ["runserver", "gunicorn", "uvicorn"])
def test_force_script_name(cluster: Cluster, serve: Serve, server: str) -> None:
    """runserver does not provide the original path."""
    serve(server, django={"FORCE_SCRIPT_NAME": "/site"})
    assert_same(cluster, "/who/")
    if server == "uvicorn":  # the proxy may keep the prefix
        assert_same(cluster, "/site/who/")
        assert cluster.replica.fetch("POST", "/site/who/", b"").json["path"] == "/site/who/"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("server", "options", "headers", "path"),
    [("uvicorn", ["--root-path=/site"], [], "/who/"), ("gunicorn", [], [("SCRIPT_NAME", "/site")], "/site/who/")],
)
def test_path_prefix(
    cluster: Cluster, serve: Serve, server: str, options: list[str], headers: Headers, path: str
) -> None:
    """The server adds it to the path, or the proxy sends it."""
    serve(server, options=options)
    for node in (cluster.primary, cluster.replica):
        assert node.fetch("POST", path, b"", headers).json["path"] == "/site/who/"


@pytest.mark.exhaustive
def test_csrf_cookie_domain(cluster: Cluster, serve: Serve, tmp_path: Path) -> None:
    """Django compares Referer with this domain and the port of the server, which a Unix socket does not have."""
    settings = {"CSRF_COOKIE_DOMAIN": "www.example.com", "SECURE_PROXY_SSL_HEADER": ["HTTP_X_FORWARDED_PROTO", "https"]}
    for node in (cluster.primary, cluster.replica):
        path = tmp_path / f"{node.name}.sock"
        serve("gunicorn", node, django=settings, options=[f"--bind=unix:{path}"])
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
