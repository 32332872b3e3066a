"""FORWARDING = "redirect" and "replay"."""

from __future__ import annotations

from http.cookies import SimpleCookie

import pytest

from tests.cluster.forwarding.conftest import StartSite
from tests.cluster.forwarding.site import Site
from tests.machine import wait_until

pytestmark = pytest.mark.cluster

PATHS = [("POST", "/post/"), ("GET", "/write/plain/?name=a%2Fb&x=%e4"), ("GET", "/marked/?name=a%2Fb&x=%e4")]


@pytest.mark.slow
def test_redirect(start_site: StartSite, server: str) -> None:
    site = start_site(server, {"SESSION_COOKIE_DOMAIN": "example.com"}, FORWARDING="redirect", FORWARDING_TIMEOUT=0.2)
    for method, path in PATHS:
        reply = site.replica.fetch(method, path, b"name=never" if method == "POST" else None)
        assert (reply.status, reply.body) == (307, b"")
        assert reply.get("Location") == f"{site.primary.url}{path}"
    # The target is always a node.
    for path in ("//evil.example/x", "/\\evil.example", "/@evil.example", "/%0d%0aX-Evil:1", "/http://evil.example"):
        reply = site.replica.fetch("POST", path, b"")
        assert reply.status == 307
        assert (reply.get("Location") or "").startswith(f"{site.primary.url}/")
        assert reply.get("X-Evil") is None
    assert site.primary.fetch("GET", "/authors/").json["names"] == []
    # The cookie is valid for the host names of all nodes.
    (line,) = site.primary.fetch("POST", "/post/", {"name": "written"}).all("Set-Cookie")
    assert SimpleCookie(line)["litefs_position"]["domain"] == "example.com"
    assert_needs_no_secret(site, 307)


@pytest.mark.slow
def test_replay(start_site: StartSite, server: str) -> None:
    site = start_site(server, FORWARDING="replay", FORWARDING_TIMEOUT=0.2)
    for method, path in PATHS:
        reply = site.replica.fetch(method, path, b"name=never" if method == "POST" else None)
        assert reply.get("fly-replay") == f"instance={site.primary.name}"
        # An error status, in case no proxy replays the request.
        assert (reply.status, reply.body) == (409, b"")
    assert_needs_no_secret(site, 409)


def assert_needs_no_secret(site: Site, status: int) -> None:
    """Check that a replica responds the same way without SECRET. Stops LiteFS on the primary."""
    node = site.replica
    node.stop()
    del node.litefs["SECRET"]
    site.start()
    assert node.fetch("POST", "/post/", {"name": "never"}).status == status
    site.primary.litefs_node.kill()
    wait_until(lambda: node.fetch("POST", "/post/", {"name": "never"}).status == 503, "the replica finds no primary")
    assert node.fetch("POST", "/post/", b"", [("Litefs-Django-Hop", "x")]).status == 403
