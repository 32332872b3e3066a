"""GET requests that write: they begin on a replica and run again on the primary."""

from __future__ import annotations

import pytest

from tests.cluster.forwarding import views
from tests.cluster.forwarding.conftest import StartSite
from tests.cluster.forwarding.site import Browser, Site
from tests.machine import wait_until

pytestmark = pytest.mark.cluster

ALL_HOW = [f"/write/{how}/" for how in views.HOW] + [f"/awrite/{how}/" for how in views.ASYNC_HOW] + ["/template/"]


def names(site: Site) -> list[str]:
    found: list[str] = site.primary.fetch("GET", "/authors/").json["names"]
    return found


@pytest.mark.parametrize("path", ALL_HOW)
def test_get_that_writes(site: Site, path: str) -> None:
    before = len(site.replica.logged())
    name = f"{site.replica.server}{path}"[:50]
    reply = site.replica.fetch("GET", f"{path}?name={name}")
    assert reply.status == 200, reply
    if path != "/template/":
        assert reply.json["node"] == site.primary.name
    assert names(site).count(name) == 1
    assert [
        line for line in site.replica.logged()[before:] if "wrote to the database in a GET request" not in line
    ] == []
    assert "signal: " not in site.replica.output()


@pytest.mark.parametrize("path", ["/write/plain/", "/awrite/by_task_group/"])
def test_other_middleware_sees_a_response(site: Site, path: str) -> None:
    """Middleware often cleans up after the response. If it writes then, the primary saves that once."""
    name, after = f"response-{site.replica.server}{path}", f"after-{site.replica.server}{path}"
    assert site.replica.fetch("GET", f"{path}?name={name}&after={after}").json["node"] == site.primary.name
    assert f"after {after}\n" in site.replica.output()
    assert names(site).count(after) == 1


def test_a_view_that_always_writes_is_remembered(site: Site) -> None:
    for number in range(10):
        assert site.replica.fetch("GET", f"/mail/?to=writer&name=mail{number}").json["node"] == site.primary.name
    assert site.primary.output().count("mail to writer") == 10
    assert 1 <= site.replica.output().count("mail to writer") <= site.replica.workers
    nodes = [site.replica.fetch("GET", "/mail/?to=reader").json["node"] for _ in range(10)]
    assert 1 <= nodes.count(site.primary.name) <= site.replica.workers


@pytest.mark.slow
def test_a_view_runs_once_if_each_request_saves_the_session(start_site: StartSite) -> None:
    site, browser = start_site("gunicorn", {"SESSION_SAVE_EVERY_REQUEST": True}), Browser()
    browser.get(site.replica, "/session/")
    assert browser.get(site.replica, "/mail/?to=ada").status == 200
    assert [node.output().count("mail to ada") for node in (site.primary, site.replica)] == [1, 0]


def test_paths_in_writes_setting(site: Site) -> None:
    for path in ("/told/", "/told/abc/"):
        assert site.replica.fetch("GET", f"{path}?name=told").json["node"] == site.primary.name
    assert site.replica.fetch("GET", "/told/b/?name=y").json["node"] == site.replica.name
    assert "ran told" not in site.replica.output()


@pytest.mark.parametrize(("how", "hooks"), [("on_commit", 2), ("hook_first", 1)])
def test_on_commit_hooks_run_once(site: Site, how: str, hooks: int) -> None:
    """The replica commits a transaction that only reads before the first write fails."""
    name = f"once-{how}-{site.replica.server}"
    reply = site.replica.fetch("GET", f"/write/{how}/?name={name}")
    assert reply.status == 200
    wait_until(lambda: site.primary.output().count(f"hook {name}") == hooks, "its hooks have run on the primary")
    assert f"hook {name}" not in site.replica.output()


def test_session(site: Site) -> None:
    browser = Browser()
    for count, node in enumerate([site.replica, *site.nodes, *site.nodes], 1):
        reply = browser.get(node, "/session/")
        assert (reply.status, reply.json) == (200, {"node": site.primary.name, "count": count})


def test_messages(site: Site) -> None:
    browser = Browser()
    first, second = site.replicas
    assert browser.get(first, "/message/?text=hello").status == 200
    # Reading them marks them as read, which is a write.
    assert browser.get(second, "/message/").json == {"node": site.primary.name, "messages": ["hello"]}
    assert browser.get(first, "/message/").json["messages"] == []


def test_new_thread_raises_not_primary_error(site: Site) -> None:
    reply = site.replica.fetch("GET", "/thread/?name=x")
    assert reply.json == {"node": site.replica.name, "found": ["NotPrimaryError"]}


@pytest.mark.parametrize("path", ["handled", "ahandled", "handled-class", "ahandled-class"])
def test_handles_not_primary(site: Site, path: str) -> None:
    reply = site.replica.fetch("GET", f"/{path}/?name=never")
    assert reply.json == {"node": site.replica.name, "primary": site.primary.name}
    reply = site.primary.fetch("GET", f"/{path}/?name={path}+{site.primary.server}")
    assert reply.json == {"node": site.primary.name, "primary": None}


@pytest.mark.parametrize("path", ["marked", "amarked", "marked-class"])
def test_writes_decorator(site: Site, path: str) -> None:
    name = f"{path}.{site.replica.server}"
    reply = site.replica.fetch("GET", f"/{path}/?name={name}&write=1")
    assert (reply.status, reply.json["node"]) == (200, site.primary.name)
    assert f"ran {name}" not in site.replica.output()
    assert site.primary.output().count(f"ran {name}\n") == 1


@pytest.mark.parametrize("path", ["search", "asearch", "search-class"])
def test_reads_decorator(site: Site, path: str) -> None:
    reply = site.replica.fetch("POST", f"/{path}/?name=x", b"")
    assert (reply.status, reply.json["node"]) == (200, site.replica.name)
    # A write still forwards the request.
    name = f"{path}.{site.replica.server}"
    reply = site.replica.fetch("POST", f"/{path}/?name={name}&write=1", b"")
    assert (reply.status, reply.json["node"]) == (200, site.primary.name)
    assert names(site).count(name) == 1


def test_streaming_response_after_write(site: Site) -> None:
    name = f"file {site.replica.server}"
    reply = site.replica.fetch("GET", f"/file/?name={name.replace(' ', '%20')}")
    assert b"def file(" in reply.body
    assert names(site).count(name) == 1


def test_write_during_streaming_response(site: Site) -> None:
    if site.replica.server == "gunicorn":
        assert site.replica.fetch("GET", "/late/?name=x").body == b"begun NotPrimaryError"


def test_view_is_logged_once(site: Site) -> None:
    for _ in range(3):
        site.replica.fetch("GET", "/told/once/?name=late&write=1&write=1")
    lines = [
        line for line in site.replica.logged() if "told" in line and "wrote to the database in a GET request" in line
    ]
    workers = 2 if site.replica.server == "gunicorn" else 1
    assert 1 <= len(lines) <= workers
    assert all("INFO" in line and 'LITEFS["WRITES"]' in line for line in lines)
