"""LiteFS stops before a request, during its view, or during its commit. Nothing restarts it, and no node takes over."""

from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.pages import add_author, assert_not_saved, authors, held, ran_on
from tests.support.supervisor import Supervisor
from tests.support.variants import uvicorn_is_slow
from tests.support.visitor import Visitor


@pytest.fixture
def site(shared_cluster: MakeCluster, server: str) -> Cluster:
    return shared_cluster(2, bare=True, server=server, django={"PAGES": "all"}, READS=["/authors/"], METRICS={})


@pytest.mark.parametrize("how", ["plain", "atomic", "session", "hook"])
def test_litefs_stops_during_view(site: Cluster, how: str) -> None:
    """The page has begun, so it does not start again."""
    node, browser = site.primary, Visitor()
    browser.get(node, "/session/")
    with held(node, "GET", f"/begun/{how}/", visitor=browser) as waiting:
        node.kill()
    reply = waiting.result()
    assert (reply.status, reply.get("Retry-After")) == (500, None)
    assert "<h1>Not saved</h1>" in reply.text
    node.start()
    assert authors(node) == []
    assert len(node.found("ran held")) == 1


def test_requests_on_all_nodes_wait_for_litefs(site: Cluster) -> None:
    site.primary.kill()
    with ThreadPoolExecutor() as threads:
        replies = [threads.submit(add_author, node, node.name) for node in site.nodes]
        assert not wait(replies, timeout=0.5).done
        site.primary.start()
    assert [reply.result().status for reply in replies] == [200, 200]
    assert authors(site.primary) == ["node1", "node2"]


def test_get_on_node_without_litefs(site: Cluster) -> None:
    """Only LiteFS knows the primary, so the request waits for it."""
    replica = site.replica
    replica.kill()
    with ThreadPoolExecutor() as threads:
        reply = threads.submit(replica.fetch, "GET", "/told/%0aLOG%20forged/?name=x&write=1")
        assert not wait([reply], timeout=0.5).done
        site.start()
    assert ran_on(reply.result()) == site.primary.name
    assert not any(line.startswith("LOG forged") for line in replica.logged())
    site.wait_equal()
    assert ran_on(replica.fetch("GET", "/authors/")) == replica.name


def test_unknown_commit_outcome(site: Cluster) -> None:
    """LiteFS is killed after the COMMIT of a session, before the backend has verified it.

    The status is 504, not the 400 that Django's sessions would cause.
    """
    node, browser = site.primary, Visitor()
    browser.get(node, "/session/")
    with held(node, "GET", "/begun/unknown/", visitor=browser) as waiting:
        node.kill()
    reply = waiting.result()
    assert (reply.status, reply.get("Retry-After")) == (504, None)
    assert len(node.found("ran held")) == 1
    assert node.found("CommitOutcomeUnknown: ")
    assert node.found("LOG ERROR litefs_django.forwarding GET /begun/unknown/: The commit")


@pytest.mark.slow
def test_metrics_need_no_litefs_run(site: Cluster) -> None:
    """Its own are left out."""
    reply = site.replica.fetch("GET", "/litefs/metrics")
    assert reply.status == 200
    assert "litefs_django_up 1.0" in reply.text
    assert "litefs_db_txid" in reply.text
    assert "\nlitefs_django_uptime_seconds" not in reply.text


@pytest.mark.slow
@uvicorn_is_slow
def test_no_primary(start_cluster: MakeCluster, server: str) -> None:
    litefs = {"FORWARDING_TIMEOUT": 1, "READS": ["/authors/", "/write/*", "/cached/"]}
    primary, replica = start_cluster(2, bare=True, server=server, django={"PAGES": "all"}, **litefs).nodes
    primary.kill()
    assert_not_saved(add_author(primary, "never"))
    reply = replica.fetch("GET", "/write/plain/?name=never")
    assert (reply.status, reply.get("Retry-After")) == (503, None)
    assert "<h1>Read-only</h1>" in reply.text
    assert replica.fetch("GET", "/who/").get("Retry-After") == "2"
    assert_not_saved(reply := add_author(replica, "never"))
    assert reply.get("Content-Type") == "text/html; charset=utf-8"
    assert "<h1>Not saved</h1>" in reply.text
    assert_not_saved(reply := add_author(replica, "never", [("Accept", "application/json")]))
    assert reply.json["status"] == 503
    assert replica.fetch("GET", "/authors/").json == {"node": replica.name, "names": []}
    # Pages must not fail because of the cache, which the view and a middleware use.
    for _ in range(2):
        assert replica.fetch("GET", "/cached/?key=away&cached=1").json == {"node": "node2", "found": None}


@pytest.mark.slow
def test_a_write_waits_for_the_supervisor(start_cluster: MakeCluster, server: str) -> None:
    """The supervisor reports that LiteFS is down, while LiteFS still reports that it is primary."""
    node = start_cluster(1, bare=True, server=server, django={"PAGES": "all"}, FORWARDING_TIMEOUT=1).primary
    with Supervisor(node) as supervisor:
        supervisor.say_down()
        node.wait_for(lambda: node.fetch("GET", "/authors/").status == 503, "its connections are refused")
        assert_not_saved(node.fetch("GET", "/marked/?name=vain&write=1"))
        assert not node.found("ran vain")
        supervisor.node_file.mark_mount_up()
        assert ran_on(node.fetch("GET", "/marked/?name=saved&write=1")) == node.name
