"""Views in READS that write: they begin on a replica and start again on the primary."""

import pytest

from tests.support.cluster import Cluster
from tests.support.pages import authors, ran_on
from tests.support.project import views
from tests.support.visitor import Visitor

RESTARTED = "has tried to write"
ALL_HOW = [f"/write/{how}/" for how in views.HOW] + [f"/awrite/{how}/" for how in views.ASYNC_HOW] + ["/template/"]


@pytest.mark.slow
@pytest.mark.parametrize("path", ALL_HOW)
def test_get_that_writes(site: Cluster, path: str) -> None:
    primary, replica = site.primary, site.replica
    reply = replica.fetch("GET", f"{path}?name=ada")
    assert reply.status == 200, reply
    if path != "/template/":
        assert reply.json["node"] == primary.name
    assert authors(primary) == ["ada"]
    assert [line for line in replica.logged() if RESTARTED not in line] == []
    assert not replica.found("signal: ")


@pytest.mark.parametrize("path", ["/write/plain/", "/awrite/by_task_group/"])
def test_other_middleware_sees_a_response(site: Cluster, path: str) -> None:
    """Middleware often cleans up after the response. If it writes then, the primary saves that once."""
    assert ran_on(site.replica.fetch("GET", f"{path}?name=ada&after=bob")) == site.primary.name
    assert site.replica.found("after bob")
    assert authors(site.primary) == ["ada", "bob"]


def test_a_view_starts_on_the_replica_each_time(site: Cluster) -> None:
    """No earlier request changes where a view runs."""
    for number in range(3):
        assert ran_on(site.replica.fetch("GET", f"/mail/?to=writer&name=mail{number}")) == site.primary.name
    assert [len(node.found("mail to writer")) for node in (site.primary, site.replica)] == [3, 3]
    site.wait_equal()
    assert ran_on(site.replica.fetch("GET", "/mail/?to=reader")) == site.replica.name


def test_paths_in_writes_setting(site: Cluster) -> None:
    for path in ("/told/", "/told/abc/"):
        assert site.replica.fetch("GET", f"{path}?name=told").json["node"] == site.primary.name
    assert site.replica.fetch("GET", "/told/b/?name=y").json["node"] == site.replica.name
    assert "ran told" not in site.replica.output()


def test_session(site: Cluster) -> None:
    browser = Visitor()
    for count, node in enumerate([site.replica, *site.nodes, *site.nodes], 1):
        reply = browser.get(node, "/session/")
        assert (reply.status, reply.json) == (200, {"node": site.primary.name, "count": count})


def test_messages(site: Cluster) -> None:
    browser = Visitor()
    first, second = site.replicas
    assert browser.get(first, "/message/?text=hello").status == 200
    # Reading them marks them as read, which is a write.
    assert browser.get(second, "/message/").json == {"node": site.primary.name, "messages": ["hello"]}
    assert browser.get(first, "/message/").json["messages"] == []


def test_new_thread_raises_not_primary_error(site: Cluster) -> None:
    reply = site.replica.fetch("GET", "/thread/?name=x")
    assert reply.json == {"node": site.replica.name, "found": ["NotPrimaryError"]}


@pytest.mark.parametrize("path", ["handled", "ahandled", "handled-class", "ahandled-class"])
def test_handles_not_primary(site: Cluster, path: str) -> None:
    reply = site.replica.fetch("GET", f"/{path}/?name=never")
    assert reply.json == {"node": site.replica.name, "primary": site.primary.name}
    reply = site.primary.fetch("GET", f"/{path}/?name=ada")
    assert reply.json == {"node": site.primary.name, "primary": None}


@pytest.mark.parametrize("path", ["marked", "amarked", "marked-class"])
def test_writes_decorator(site: Cluster, path: str) -> None:
    assert ran_on(site.replica.fetch("GET", f"/{path}/?name=ada&write=1")) == site.primary.name
    assert [len(node.found("ran ada")) for node in (site.primary, site.replica)] == [1, 0]


@pytest.mark.parametrize("path", ["search", "asearch", "search-class"])
def test_reads_decorator(site: Cluster, path: str) -> None:
    assert ran_on(site.replica.fetch("POST", f"/{path}/?name=x", b"")) == site.replica.name
    # A write still forwards the request.
    assert ran_on(site.replica.fetch("POST", f"/{path}/?name=ada&write=1", b"")) == site.primary.name
    assert authors(site.primary) == ["ada"]


def test_streaming_response_after_write(site: Cluster) -> None:
    assert b"def file(" in site.replica.fetch("GET", "/file/?name=ada").body
    assert authors(site.primary) == ["ada"]


@pytest.mark.parametrize("server", ["gunicorn"])
def test_write_during_streaming_response(site: Cluster) -> None:
    assert site.replica.fetch("GET", "/late/?name=x").body == b"begun NotPrimaryError"


def test_view_is_logged_once(site: Cluster) -> None:
    """Once per process, so no other test on `site` may restart this view."""
    for number in range(3):
        assert ran_on(site.replica.fetch("GET", f"/told/once/?name={number}&write=1")) == site.primary.name
    (line,) = site.replica.found(f"told {RESTARTED}")
    assert "INFO" in line
    assert 'LITEFS["READS"]' in line
