"""With ATOMIC_REQUESTS, the views in READS neither wait for the writer lock nor delay replication.

If such a request writes after all, it runs again.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import product
from pathlib import Path

import pytest

from litefs_django.system.file_lock import FileLock, writer_lock_path
from tests.support.cluster import Cluster
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.node import DATABASE
from tests.support.pages import add_author, authors, held, ran_on
from tests.support.plain import write
from tests.support.variants import uvicorn_is_exhaustive
from tests.support.visitor import Visitor

pytestmark = uvicorn_is_exhaustive


@pytest.fixture
def site(shared_cluster: MakeCluster, server: str) -> Cluster:
    django = {"PAGES": "all", "DATABASE": {"ATOMIC_REQUESTS": True}, "SECOND_DATABASE": True}
    django["ROOT_URLCONF"] = "tests.support.project.reads_views"
    litefs = {"LEASE_TTL": LONG_LEASE, "FORWARDING_TIMEOUT": 10, "READ_YOUR_WRITES_TIMEOUT": 10, "READS": ["*"]}
    return shared_cluster(witnesses=1, server=server, django=django, **litefs)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["plain", "swallowed", "swallowed_wholly", "on_commit"])
def test_get_that_writes_on_replica(site: Cluster, how: str) -> None:
    assert ran_on(site.replica.fetch("GET", f"/write/{how}/?name=ada")) == site.primary.name
    assert authors(site.primary) == ["ada"]
    assert ran_on(site.replica.fetch("GET", "/authors/")) == site.replica.name


@pytest.mark.slow
def test_get_on_replica_does_not_delay_replication(site: Cluster, tmp_path: Path) -> None:
    """The view sees new commits, except inside its own atomic() blocks."""
    primary, replica = site.primary, site.replica

    def add(name: str) -> None:
        replica.wait_for_line(f"ran counts-{name}")
        for alias in ("default", "second"):
            assert primary.fetch("POST", f"/post/?using={alias}", {"name": name}).status == 200

    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(replica.fetch, "GET", f"/counts/?name=counts&until={tmp_path}/go")
        add("outside")
        site.wait_equal(DATABASE, "second.sqlite3")
        (tmp_path / "go-outside").touch()
        add("inside")
        (tmp_path / "go-inside").touch()
    values = waiting.result().json
    assert values["node"] == replica.name
    before, after = values["outside"]
    assert after == [count + 1 for count in before]
    assert values["inside"] == [after, after]
    assert "outside" in values["lazily"]


@pytest.mark.slow
def test_get_does_not_wait_for_writer_lock(site: Cluster) -> None:
    """Not even for that of a database whose transaction_mode is "IMMEDIATE", which the second one has."""
    primary = site.primary
    with ExitStack() as stack:
        for database in (DATABASE, "second.sqlite3"):
            lock = stack.enter_context(closing(FileLock(writer_lock_path(primary.run_path, database))))
            assert lock.acquire(10)
        for method in ("GET", "HEAD", "OPTIONS"):
            assert primary.fetch(method, "/authors/").status == 200
        assert primary.fetch("POST", "/search/?name=x", b"").status == 200
        assert add_author(primary, "never").status == 500
    assert "never" not in authors(site.primary)


@pytest.mark.slow
def test_get_that_writes_after_another_commit(site: Cluster) -> None:
    """Its snapshot is stale, so the request runs again as a write, even if a middleware writes after the view."""
    primary = site.primary
    with held(primary, "GET", "/begun/plain/?after=after") as reply:
        assert add_author(primary, "other").status == 200
    assert ran_on(reply.result()) == primary.name
    assert len(primary.found("ran held")) == 2
    assert authors(primary) == ["after", "held", "other"]
    assert [line for line in primary.logged() if "has tried to write" not in line] == []


@pytest.mark.slow
def test_get_that_writes_before_view(site: Cluster) -> None:
    """The request cannot run again, so an outdated snapshot fails it, as with Django's backend."""
    primary = site.primary
    assert primary.fetch("GET", "/begun/plain/?name=first&before=early&until=/").status == 200
    with held(primary, "GET", "/begun/plain/?before=before") as reply:
        write(primary, "INSERT INTO cluster_author (name) VALUES ('other')")
    assert reply.result().status == 500
    assert len(primary.found("ran held")) == 1
    assert authors(primary) == ["before", "early", "first", "other"]


@pytest.mark.slow
def test_concurrent_gets_that_write(site: Cluster) -> None:
    primary, names = site.primary, sorted(map(str, range(40)))
    with ThreadPoolExecutor(8) as threads:
        replies = threads.map(lambda name: primary.fetch("GET", f"/write/got_or_created/?name={name}"), names)
    assert {reply.status for reply in replies} == {200}
    assert authors(primary) == names


@pytest.mark.slow
def test_visitor_reads_own_writes_in_two_databases(site: Cluster) -> None:
    visitor, nodes = Visitor(), [site.primary, site.replica]
    for number, (writer, reader) in enumerate(list(product(nodes, nodes)) * 2):
        for alias in ("default", "second"):
            assert visitor.post(writer, f"/post/?using={alias}", {"name": number}).status == 200
        for alias in ("second", "default"):
            assert visitor.get(reader, f"/has/?using={alias}&name={number}").json == {"node": reader.name, "has": True}
