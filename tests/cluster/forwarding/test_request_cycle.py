"""Views in READS that write at each point of a request's life. The site is `project/cycle_views.py`."""

import sqlite3
from contextlib import closing
from http.client import HTTPException
from typing import Any

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import LONG_LEASE, MakeCluster, Serve
from tests.support.health import problems, wait_until_healthy
from tests.support.messages import HANDLER_FAILED
from tests.support.pages import add_author, authors, held, ran_on
from tests.support.variants import uvicorn_is_slow
from tests.support.visitor import Visitor

VIEWS = "tests.support.project.cycle_views"
DJANGO: dict[str, Any] = {
    "PAGES": "all",
    "ROOT_URLCONF": VIEWS,
    "ALLOWED_HOSTS": ["*"],  # AsyncClient always names "testserver"
}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"database": {"class": "tests.support.project.log_handler.DatabaseHandler", "level": "WARNING"}},
    "root": {"handlers": ["database"]},
}


@pytest.fixture
def site(shared_cluster: MakeCluster, server: str) -> Cluster:
    django = DJANGO | {"DATABASE": {"ATOMIC_REQUESTS": True}, "SESSION_SAVE_EVERY_REQUEST": True}
    site = shared_cluster(witnesses=1, server=server, django=django, READS=["*"], LEASE_TTL=LONG_LEASE)
    # The first request imports the views, which connect the receivers.
    for node in site.answering:
        assert node.fetch("GET", "/ping/").status == 200
    return site


@pytest.mark.slow
@pytest.mark.parametrize("point", ["at_start", "async_at_start"])
@uvicorn_is_slow
def test_writes_in_request_started(site: Cluster, point: str) -> None:
    for number, node in enumerate([site.replica, site.replica, site.primary]):
        assert add_author(node, f"form {number}").status == 200
        assert ran_on(node.fetch("GET", f"/authors/?{point}=page{number}")) == site.primary.name
        assert node.fetch("POST", f"/who/?{point}=post{number}", b"").status == 200
        assert node.fetch("GET", f"/litefs/readiness?{point}=never").status == 400  # an unknown parameter
    assert authors(site.primary) == [f"{kind}{number}" for kind in ("form ", "page", "post") for number in range(3)]
    assert ran_on(site.replica.fetch("GET", "/authors/")) == site.replica.name


@pytest.mark.slow
@uvicorn_is_slow
def test_a_view_does_not_start_again_after_request_started_has_written(site: Cluster) -> None:
    """Another commit has outdated its snapshot, so it fails, as with Django's backend."""
    primary = site.primary
    with held(primary, "GET", "/waits/?at_start=started&reads_first&writes") as reply:
        assert add_author(primary, "other").status == 200
    assert reply.result().status == 500
    assert len(primary.found("ran held")) == 1
    assert authors(primary) == ["other", "started"]


@pytest.mark.slow
@uvicorn_is_slow
def test_writes_after_the_response_has_begun(site: Cluster) -> None:
    """They fail, because the request can no longer go to the primary."""
    primary, replica = site.primary, site.replica
    assert ran_on(replica.fetch("GET", "/who/?at_finish=first")) == replica.name
    replica.wait_for(lambda: any("write_at_finish" in line for line in replica.found("LOG WARNING")), "it warns")
    with pytest.raises(HTTPException):
        replica.fetch("GET", "/stream/")
    assert authors(primary) == []


@pytest.mark.slow
@uvicorn_is_slow
def test_request_finished_can_call_the_primary(site: Cluster) -> None:
    assert ran_on(site.replica.fetch("GET", "/who/?at_finish=called")) == site.replica.name
    site.replica.wait_for_line("The call has returned.")
    assert add_author(site.primary, "later").status == 200
    assert authors(site.primary) == ["called", "later"]


@pytest.mark.slow
@uvicorn_is_slow
def test_only_the_visitors_own_request_is_forwarded(site: Cluster) -> None:
    primary, replica = site.primary, site.replica
    assert replica.fetch("GET", "/preview/?name=").json == {"node": replica.name, "inner": "draft"}
    replica.forget_output()
    assert replica.fetch("GET", "/preview/?name=preview").json == {"node": primary.name, "inner": "draft"}
    for view in ("batch", "abatch"):
        assert ran_on(replica.fetch("GET", f"/{view}/?name={view}")) == primary.name
    assert authors(primary) == ["abatch", "batch", "preview"]
    assert not replica.found("inner status")
    primary.wait_for(lambda: len(primary.found("inner status 200")) == 3, "each view has received its response once")


@pytest.mark.slow
def test_a_dead_thread_is_a_problem_until_its_process_ends(start_cluster: MakeCluster) -> None:
    replica = start_cluster(2, election="static", server="gunicorn", django=DJANGO, READS=["*"]).replica
    assert ran_on(replica.fetch("GET", "/threads/")) == replica.name
    replica.wait_for(lambda: "thread 'careless' has died" in problems(replica), "the status has the problem")
    assert "careful" not in problems(replica)
    replica.kill("worker")
    wait_until_healthy(replica)


@pytest.mark.slow
@pytest.mark.parametrize("query", ["", "after=after", "before=before"])
@uvicorn_is_slow
def test_a_forwarded_page_that_reads_blocks_no_writer(site: Cluster, query: str) -> None:
    """Its session is saved, or its middleware writes."""
    visitor = Visitor()
    if not query:
        visitor.get(site.primary, "/session/")
    node = site.primary if query.startswith("after") else site.replica
    with held(node, "GET", f"/waits/?reads_first&{query}", visitor=visitor, on=site.primary) as reply:
        assert add_author(site.primary, "other").status == 200
    assert ran_on(reply.result()) == site.primary.name


@pytest.mark.slow
@uvicorn_is_slow
def test_a_form_takes_the_writer_lock_at_its_first_query(site: Cluster) -> None:
    primary = site.primary
    with held(primary, "POST", "/waits/?writes") as reply:
        assert add_author(primary, "other").status == 200
    assert reply.result().status == 200
    primary.forget_output()
    with (
        held(primary, "POST", "/waits/?reads_first"),
        closing(sqlite3.connect(primary.database(), timeout=0)) as other,
        pytest.raises(sqlite3.OperationalError, match="locked"),
    ):
        other.execute("BEGIN IMMEDIATE")
    assert authors(primary) == ["held", "other"]


@pytest.mark.slow
@pytest.mark.parametrize("server", ["gunicorn", "uvicorn"])
def test_hooks_children_and_logs(cluster: Cluster, serve: Serve, server: str) -> None:
    """One test, because it ends without the primary's server."""
    serve(server, django=DJANGO | {"LOGGING": LOGGING}, READS=["*"], FORWARDING_TIMEOUT=1)
    primary, replica = cluster.primary, cluster.replica
    assert replica.fetch("GET", "/hooks/").json == {"node": replica.name, "order": ["hook", "after"]}

    assert primary.fetch("GET", "/fork/").json == {"node": primary.name, "code": 0, "count": 1}
    assert replica.fetch("GET", "/fork/").json["code"] == 1
    replica.wait_for_line("child: NotPrimaryError")

    assert [replica.fetch("GET", path).status for path in ("/missing/", "/broken/")] == [404, 500]
    assert authors(primary) == ["Internal Server Error: /broken/", "child saw 0"]
    # Django logs a 404 after the middleware, when the request can no longer go to the primary.
    assert replica.found("Not Found: GET /missing/ (")

    primary.kill_server()
    primary.wait_for(lambda: not primary.is_ready(), "the primary's server has ended")
    assert replica.fetch("GET", "/missing/").status == 404
    assert replica.fetch("POST", "/post/", {"name": "never"}).status == 503
    replica.wait_for_line(f"Service Unavailable: POST /post/ ({HANDLER_FAILED}: ")
