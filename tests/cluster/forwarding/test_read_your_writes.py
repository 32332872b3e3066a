"""A browser sees its own writes on all nodes."""

from __future__ import annotations

import subprocess
import sys
import time
from functools import partial
from http.cookies import SimpleCookie
from pathlib import Path

import pytest
from django.core import signing

from tests.cluster.forwarding.conftest import StartSite
from tests.cluster.forwarding.site import Browser, Reply, Site, SiteNode
from tests.cluster.forwarding.test_errors import Meanwhile
from tests.machine import wait_until
from tests.verdicts import check_duration

pytestmark = pytest.mark.cluster

# As in tests.cluster.project_settings.
SECRET_KEY = "only for tests"

# An open read transaction prevents LiteFS from applying transactions on that node.
STALLED = """
import sys, django
django.setup()
from django.db import connection, transaction
from tests.cluster.models import Author
with transaction.atomic():
    list(Author.objects.all())
    print("stalled", flush=True)
    sys.stdin.read()
"""


class Stalled:
    """Stops replication to a node during a `with` block."""

    def __init__(self, node: SiteNode) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-c", STALLED], env=node.environment(), stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self._process.stdout is not None
        assert self._process.stdout.readline() == b"stalled\n"

    def __enter__(self) -> None:
        pass

    def __exit__(self, *error: object) -> None:
        self._process.communicate()


def cookie_for(txid: int, alias: str = "default") -> tuple[str, str]:
    value = signing.dumps({alias: txid}, key=SECRET_KEY, salt="litefs_django.forwarding.read_your_writes")
    return "Cookie", f"litefs_position={value}"


def timed(node: SiteNode, path: str, *headers: tuple[str, str]) -> tuple[Reply, float]:
    began = time.monotonic()
    return node.fetch("GET", path, None, headers), time.monotonic() - began


@pytest.mark.slow
@pytest.mark.exhaustive  # the visitors of the tests with Raft read their writes, too
def test_200_writes(site: Site) -> None:
    browser = Browser()
    for number in range(200):
        name = f"{site.primary.server}-{number}"
        reply = browser.post(site.nodes[number % 3], "/post/", {"name": name})
        assert reply.status == 200
        node = site.nodes[(number + 1) % 3]
        reply = browser.get(node, f"/has/?name={name}")
        assert reply.json == {"node": node.name, "has": True}, number


@pytest.mark.slow
@pytest.mark.ci_variants("uvicorn")
def test_two_databases(start_site: StartSite, server: str) -> None:
    site = start_site(server, {"SECOND_DATABASE": True})
    browser = Browser()
    for number in range(20):
        for alias in ("default", "second"):
            assert browser.post(site.nodes[number % 3], f"/post/?using={alias}", {"name": f"{number}"}).status == 200
        node = site.nodes[(number + 1) % 3]
        for alias in ("default", "second"):
            reply = browser.get(node, f"/has/?using={alias}&name={number}")
            assert reply.json == {"node": node.name, "has": True}


def test_get_that_writes(site: Site) -> None:
    browser = Browser()
    first, second = site.replicas
    assert browser.get(first, f"/write/plain/?name=safe.{first.server}").status == 200
    assert browser.get(second, f"/has/?name=safe.{first.server}").json["has"]


def test_cookie(site: Site) -> None:
    reply = site.replica.fetch("POST", "/post/", {"name": f"cookie.{site.replica.server}"})
    (line,) = reply.all("Set-Cookie")
    morsel = SimpleCookie(line)["litefs_position"]
    assert (morsel["httponly"], morsel["samesite"], morsel["path"], morsel["max-age"]) == (True, "Lax", "/", "300")
    assert morsel["secure"] == ""
    position = site.primary.litefs_node.position()
    assert position is not None
    found = signing.loads(morsel.value, key=SECRET_KEY, salt="litefs_django.forwarding.read_your_writes")
    assert found == {"default": position.txid}
    # Requests that do not write set no cookie.
    assert site.replica.fetch("GET", "/authors/").all("Set-Cookie") == []
    assert site.primary.fetch("POST", "/who/", b"").all("Set-Cookie") == []


@pytest.mark.slow
@pytest.mark.ci_variants("gunicorn")
def test_secure_cookie(start_site: StartSite, server: str) -> None:
    site = start_site(server, {"SECURE_PROXY_SSL_HEADER": ["HTTP_X_FORWARDED_PROTO", "https"]})
    for node in site.nodes:
        reply = node.fetch("POST", "/post/", {"name": node.name}, [("X-Forwarded-Proto", "https")])
        (line,) = reply.all("Set-Cookie")
        assert SimpleCookie(line)["litefs_position"]["secure"] is True


@pytest.mark.slow
@pytest.mark.parametrize(
    ("same_site", "expected"),
    [("None", ("None", True)), ("Strict", ("Strict", "")), (False, ("", "")), (None, ("", ""))],
)
def test_same_site(start_site: StartSite, same_site: str | bool | None, expected: tuple[str, bool | str]) -> None:
    """The cookie follows the session. Browsers reject SameSite=None without Secure."""
    site = start_site("gunicorn", {"SESSION_COOKIE_SAMESITE": same_site})
    (line,) = site.replica.fetch("POST", "/post/", {"name": "x"}).all("Set-Cookie")
    morsel = SimpleCookie(line)["litefs_position"]
    assert (morsel["samesite"], morsel["secure"]) == expected


def test_replica_without_replication(start_site: StartSite, server: str) -> None:
    """The primary responds instead or, if there is none, the replica after a delay."""
    site = start_site(server, READ_YOUR_WRITES_TIMEOUT=0.3)
    primary, replica = site.primary, site.replica
    browser = Browser()
    with Stalled(replica):
        assert browser.post(replica, "/post/", {"name": "mine"}).status == 200
        began = time.monotonic()
        assert browser.get(replica, "/has/?name=mine").json == {"node": primary.name, "has": True}
        check_duration(time.monotonic() - began, at_least=0.3, below=2)
        # Another browser does not wait.
        assert Browser().get(replica, "/has/?name=mine").json == {"node": replica.name, "has": False}
        primary.stop()
        cookie = "Cookie", f"litefs_position={browser.cookies['litefs_position']}"
        reply, took = timed(replica, "/has/?name=mine", cookie)
        assert reply.json == {"node": replica.name, "has": False}
        check_duration(took, at_least=0.3, below=2)


def test_unreachable_position(site: Site) -> None:
    """The database was replaced, so the primary replaces the cookie without waiting."""
    ahead = cookie_for(10**9)
    reply, took = timed(site.primary, "/authors/", ahead)
    assert reply.json["node"] == site.primary.name
    check_duration(took, below=0.5)
    (line,) = reply.all("Set-Cookie")
    position = site.primary.litefs_node.position()
    assert position is not None
    value = SimpleCookie(line)["litefs_position"].value
    assert signing.loads(value, key=SECRET_KEY, salt="litefs_django.forwarding.read_your_writes") == {
        "default": position.txid
    }

    reply, took = timed(site.replica, "/authors/", ahead)
    assert reply.json["node"] == site.primary.name
    check_duration(took, at_least=1, below=3)
    (line,) = reply.all("Set-Cookie")
    reply, took = timed(site.replica, "/authors/", ("Cookie", line.partition(";")[0]))
    assert reply.json["node"] == site.replica.name
    check_duration(took, below=0.9)


@pytest.mark.slow
def test_get_is_not_forwarded_twice(start_site: StartSite, server: str, tmp_path: Path) -> None:
    """The primary did not respond in time. The view then writes on the replica, which must not forward it again."""
    site = start_site(server, READ_YOUR_WRITES_TIMEOUT=0.1, FORWARDING_TIMEOUT=1)
    primary, replica, go_on = site.primary, site.replica, tmp_path / "go_on"
    waiting = Meanwhile(
        partial(replica.fetch, "GET", f"/begun/plain/?name=once&until={go_on}", None, [cookie_for(10**9)])
    )
    wait_until(lambda: "ran once" in replica.output(), "the view runs on the replica", context=site.logs)
    go_on.touch()
    reply = waiting.result()
    assert (reply.status, reply.get("Retry-After")) == (504, None)
    assert primary.output().count("ran once\n") == 1
    wait_until(lambda: primary.fetch("GET", "/authors/").json["names"] == ["once"], "the primary has written")


def test_unknown_database(site: Site) -> None:
    reply, took = timed(site.replica, "/authors/", cookie_for(10**9, "gone"))
    assert reply.json["node"] == site.replica.name
    check_duration(took, below=0.9)


def test_expired_cookie(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda now=time.time: now() - 301)
        expired = cookie_for(10**9)
    reply, took = timed(site.replica, "/authors/", expired)
    assert reply.json["node"] == site.replica.name
    check_duration(took, below=0.9)
