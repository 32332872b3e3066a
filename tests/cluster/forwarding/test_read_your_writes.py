"""A browser sees its own writes on all nodes. How long it waits: faults/forwarding/test_times.py."""

import base64
import re
import time
from http.cookies import Morsel, SimpleCookie
from itertools import product

import pytest

from litefs_django.ipc.node_file import NOT_WAITING
from tests.support.cluster import Cluster
from tests.support.endpoint import Reply
from tests.support.fixtures import Serve
from tests.support.node import Node
from tests.support.pages import POSITION_SIGNER, add_author, authors, cookie_ahead, held, ran_on
from tests.support.variants import exhaustive, uvicorn_is_exhaustive, uvicorn_is_slow
from tests.support.visitor import Visitor


def cookie_of(reply: Reply) -> Morsel[str]:
    (line,) = reply.all("Set-Cookie")
    return SimpleCookie(line)["litefs_position"]


def assert_has_position_of(node: Node, reply: Reply) -> None:
    position = node.position()
    assert position is not None
    found = POSITION_SIGNER.unsign_object(cookie_of(reply).value)
    assert found == {"default": position.txid, "": node.node_file.history()}


@pytest.mark.slow
def test_each_pair_of_nodes(site: Cluster) -> None:
    browser = Visitor()
    for number, (writer, reader) in enumerate(product(site.nodes, site.nodes)):
        assert browser.post(writer, "/post/", {"name": f"post{number}"}).status == 200
        assert browser.get(reader, f"/has/?name=post{number}").json["has"]
        assert browser.get(writer, f"/write/plain/?name=get{number}").status == 200
        assert browser.get(reader, f"/has/?name=get{number}").json["has"]


def test_cookie(site: Cluster) -> None:
    reply = add_author(site.replica, "ada")
    cookie = cookie_of(reply)
    assert (cookie["httponly"], cookie["samesite"], cookie["path"], cookie["max-age"]) == (True, "Lax", "/", "300")
    assert cookie["secure"] == ""
    assert_has_position_of(site.primary, reply)
    # Pages set no cookie, and neither do requests that use no database.
    assert site.replica.fetch("GET", "/authors/").all("Set-Cookie") == []
    assert site.primary.fetch("POST", "/who/", b"").all("Set-Cookie") == []


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("server", "same_site", "expected"),
    [
        ("gunicorn", "None", ("None", True)),  # browsers reject it without Secure
        exhaustive("gunicorn", "Strict", ("Strict", "")),
        ("uvicorn", False, ("", "")),
        ("uvicorn", None, ("", "")),
    ],
)
def test_same_site_and_secure(cluster: Cluster, serve: Serve, server: str, same_site: object, expected: object) -> None:
    """The cookie follows that of the session, and the scheme of the request."""
    serve(server, django={"SESSION_COOKIE_SAMESITE": same_site, "SECURE_PROXY_SSL_HEADER": ["HTTP_X_SCHEME", "https"]})
    cookie = cookie_of(add_author(cluster.replica, "ada"))
    assert (cookie["samesite"], cookie["secure"]) == expected
    for node in (cluster.primary, cluster.replica):
        assert cookie_of(add_author(node, node.name, [("X-Scheme", "https")]))["secure"] is True


@uvicorn_is_slow
def test_replica_without_replication(cluster: Cluster, serve: Serve, server: str) -> None:
    """The primary responds instead, also to other visitors: the replica has received a write that it cannot apply."""
    serve(server, READS=["*"], READ_YOUR_WRITES_TIMEOUT=0.1)
    primary, replica, browser = cluster.primary, cluster.replica, Visitor()
    # An open read transaction prevents LiteFS from applying transactions on that node.
    with held(replica, "GET", "/delayed/transaction/") as reading:
        assert browser.post(replica, "/post/", {"name": "mine"}).status == 200
        expected = {"node": primary.name, "has": True}
        assert browser.get(replica, "/has/?name=mine").json == expected
        replica.wait_for(lambda: replica.node_file.waiting_since() > NOT_WAITING, "the replica has received the write")
        assert Visitor().get(replica, "/has/?name=mine").json == expected
    assert ran_on(reading.result()) == replica.name


def test_unreachable_position(site: Cluster) -> None:
    """The database was replaced, so the primary replaces the cookie."""
    for node in (site.primary, site.replica):
        browser = Visitor()
        reply = browser.get(node, "/authors/", headers=[cookie_ahead()])
        assert ran_on(reply) == site.primary.name
        assert_has_position_of(site.primary, reply)
        assert ran_on(browser.get(node, "/authors/")) == node.name


@uvicorn_is_exhaustive
@pytest.mark.slow
def test_get_does_not_write_twice(cluster: Cluster, serve: Serve, server: str) -> None:
    """The primary did not respond in time, and may still run the view. So no node starts it again."""
    serve(server, READS=["*"], READ_YOUR_WRITES_TIMEOUT=0.1, FORWARDING_TIMEOUT=1)
    primary = cluster.primary
    with held(cluster.replica, "GET", "/begun/plain/", on=primary, headers=[cookie_ahead()]) as waiting:
        reply = waiting.result()
    assert (reply.status, reply.get("Retry-After")) == (504, None)
    assert [len(node.found("ran held")) for node in (primary, cluster.replica)] == [1, 0]
    primary.wait_for(lambda: authors(primary) == ["held"], "the primary has written")


def test_cookies_that_cause_no_wait(site: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """They are current, expired, for an unknown database, or have an invalid signature."""

    def waits() -> str:
        metrics = site.replica.fetch("GET", "/litefs/metrics").text
        (count,) = re.findall(r"read_your_writes_wait_seconds_count (.+)", metrics)
        return str(count)

    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda now=time.time: now() - 301)
        expired = cookie_ahead()
    good = cookie_of(add_author(site.replica, "ada")).value
    payload = base64.urlsafe_b64encode(b'{"default":999999999}').decode().rstrip("=")
    values = [good, "", "x", good[:-1], payload + good[good.index(":") :], f"{payload}::", "%01", "9" * 4000]
    site.wait_equal()
    before = waits()
    for header in (expired, cookie_ahead("gone"), *(("Cookie", f"litefs_position={value}") for value in values)):
        assert ran_on(site.replica.fetch("GET", "/authors/", headers=[header])) == site.replica.name, header
    assert waits() == before


def test_a_repeated_form_sets_the_cookie(site: Cluster) -> None:
    """After a double click, the browser drops the response that wrote. The second one only finds the row."""
    assert site.replica.fetch("POST", "/register/?name=a&value=7", b"").status == 200
    for node in (site.primary, site.replica):
        reply = node.fetch("POST", "/register/?name=a", b"")
        assert reply.json["value"] == 7
        assert_has_position_of(site.primary, reply)
        assert reply.get("Litefs-Position") == cookie_of(reply).value
