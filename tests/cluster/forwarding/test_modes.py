"""FORWARDING = "redirect" and "replay"."""

from http.cookies import SimpleCookie

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import Serve
from tests.support.pages import add_author, authors
from tests.support.variants import uvicorn_is_exhaustive

PATHS = [
    ("POST", "/post/"),
    ("GET", "/who/"),
    ("GET", "/write/plain/?name=a%2Fb&x=%e4"),
    ("GET", "/marked/?name=a%2Fb&x=%e4"),
]


@pytest.mark.slow
def test_redirect(cluster: Cluster, serve: Serve, server: str) -> None:
    serve(server, django={"SESSION_COOKIE_DOMAIN": "example.com"}, FORWARDING="redirect", READS=["/write/*"])
    for method, path in PATHS:
        reply = cluster.replica.fetch(method, path, b"name=never" if method == "POST" else None)
        assert (reply.status, reply.body) == (307, b"")
        assert reply.get("Location") == f"{cluster.primary.url}{path}"
    # The target is always a node.
    for path in ("//evil.example/x", "/\\evil.example", "/@evil.example", "/%0d%0aX-Evil:1", "/http://evil.example"):
        reply = cluster.replica.fetch("POST", path, b"")
        assert reply.status == 307
        assert (reply.get("Location") or "").startswith(f"{cluster.primary.url}/")
        assert reply.get("X-Evil") is None
    assert authors(cluster.primary) == []
    # The cookie is valid for the host names of all nodes.
    (line,) = add_author(cluster.primary, "written").all("Set-Cookie")
    assert SimpleCookie(line)["litefs_position"]["domain"] == "example.com"


@uvicorn_is_exhaustive
@pytest.mark.slow
def test_replay(cluster: Cluster, serve: Serve, server: str) -> None:
    serve(server, cluster.replica, FORWARDING="replay", READS=["/write/*"])
    for method, path in PATHS:
        reply = cluster.replica.fetch(method, path, b"name=never" if method == "POST" else None)
        assert reply.get("fly-replay") == f"instance={cluster.primary.name}"
        # An error status, in case no proxy replays the request.
        assert (reply.status, reply.body) == (409, b"")
