"""Without READS, each view runs on the primary, whichever node receives the request."""

import sqlite3
from collections.abc import Iterator
from concurrent.futures import wait
from contextlib import closing
from pathlib import Path

import pytest

from litefs_django.ipc.unfinished_requests import RunningRequest, number_view
from tests.cluster.forwarding.shop import SERVERS, Customers
from tests.cluster.forwarding.steps import Requests
from tests.support.cluster import Cluster
from tests.support.node import Node
from tests.support.pages import add_author, authors, ran_on
from tests.support.service import Service

pytestmark = pytest.mark.parametrize("server", SERVERS)


def test_pages_run_on_the_primary(shop: Cluster) -> None:
    for node in shop.nodes:
        assert add_author(node, node.name).all("Set-Cookie") == []
        for method in ("GET", "HEAD", "OPTIONS"):
            assert node.fetch(method, "/authors/").get("X-Node") == shop.primary.name
        assert node.fetch("GET", "/litefs/readiness").json["node"] == node.name


def test_a_page_writes_at_each_point_of_its_life(shop: Cluster, service: Service) -> None:
    customers = Customers(service)
    assert customers.send(shop.replica, "pay,write_in_thread,hook,write_at_finish").status == 200
    assert customers.send(shop.replica, "write", "stream").text == '"r1 row"\n'
    assert shop.primary.tags() == ["r0 receipt 2", "r0 in a thread", "r0 in a hook", "r0 at finish", "r1 row"]
    assert service.calls == ["started r0", "charge r0", "hook r0", "finished r0", "started r1", "finished r1"]


def test_a_write_without_a_body_is_unchanged(shop: Cluster) -> None:
    """Between the nodes, it has one byte of padding."""
    headers = [("Host", "www.example.com")]
    for method, path, body in (("POST", "/who/", b""), ("DELETE", "/who/", b""), ("GET", "/writes/who/", None)):
        here, there = (node.fetch(method, path, body, headers).json for node in (shop.primary, shop.replica))
        assert there["length"] == 0
        assert there == here
    # Like other proxies, a replica adds the header that a POST should have.
    without_length = shop.replica.fetch("POST", "/who/", None, headers).json
    assert without_length == shop.primary.fetch("POST", "/who/", b"", headers).json


def test_static_files(shop: Cluster) -> None:
    """A replica serves those that it has. The primary may have made others, as django-compressor does."""
    primary, replica = shop.primary, shop.replica
    for node, name in ((primary, "both.css"), (replica, "both.css"), (primary, f"{primary.name}.css")):
        (shop.directory / f"{node.name}-static").mkdir(exist_ok=True)
        (shop.directory / f"{node.name}-static" / name).write_text(node.name)
    assert replica.fetch("GET", "/static/both.css").text == replica.name
    assert replica.fetch("GET", f"/static/{primary.name}.css").text == primary.name
    missing = replica.fetch("GET", "/static/missing.css")
    assert (missing.status, missing.get("X-Node")) == (404, primary.name)


def test_uploads(shop: Cluster) -> None:
    primary, replica = shop.primary, shop.replica
    url = replica.fetch("POST", "/store/", b"first").json["url"]
    shop.wait_equal()
    replica.wait_for(lambda: replica.fetch("GET", url).get("X-Node") == replica.name, "the replica serves it")
    assert replica.fetch("GET", url).body == b"first"
    assert replica.fetch("GET", url, headers=[("Authorization", "Bearer x")]).get("X-Node") == primary.name
    missing = replica.fetch("GET", "/media/missing.bin")
    assert (missing.status, missing.get("X-Node")) == (404, primary.name)
    # An open read transaction keeps the next upload from this replica.
    with closing(sqlite3.connect(f"file:{replica.database()}?mode=ro", uri=True, timeout=30)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM cluster_tag").fetchall()
        reply = replica.fetch("GET", replica.fetch("POST", "/store/", b"second").json["url"])
    assert (reply.body, reply.get("X-Node")) == (b"second", primary.name)


def test_a_function_runs_on_the_primary(shop: Cluster, requests: Requests) -> None:
    assert requests.call(shop.replica, "call", "charge,write").result() == shop.primary.name
    assert (requests.charges("call"), shop.primary.tags()) == (1, ["call"])


@pytest.mark.parametrize("target", ["POST /steps/", "GET /steps/"])
def test_a_promotion_lets_slow_views_save(shop: Cluster, requests: Requests, tmp_path: Path, target: str) -> None:
    """The site serves as usual while the first one runs. Then only the slow view waits for the next primary."""
    old, (new, other) = shop.primary, shop.replicas
    first = requests.send(other, "first", "charge,wait,write", target)
    old.wait_for_line("holds first")
    promotion = requests.threads.submit(shop.promote, new)
    second_requests = Requests(requests.threads, tmp_path / "second-gate", requests.service)
    view = number_view(target)
    with closing(RunningRequest(old.run_path, view)) as probe:
        try:
            old.wait_for(probe.is_change_planned, "the promotion has begun")
            second = second_requests.send(other, "second", "charge,wait,write", target)
            old.wait_for_line("holds second")
            assert not wait([promotion], timeout=1.2).done
            requests.gate.touch()
            old.wait_for(probe.is_view_held_back, "the promotion holds the view back")
            later = [requests.send(node, f"later-{node.name}", "charge,write", target) for node in shop.nodes]
            assert [ran_on(add_author(node, node.name)) for node in shop.nodes] == [old.name] * 3
        finally:
            second_requests.gate.touch()
    promotion.result()
    assert ran_on(first.result()) == ran_on(second.result()) == old.name
    assert [ran_on(reply.result()) for reply in later] == [new.name] * 3
    names = ["first", *(f"later-{node.name}" for node in shop.nodes), "second"]
    assert sorted(requests.service.calls) == sorted(new.tags()) == names


def wait_for_one_worker(node: Node) -> None:
    """The worker of a former primary takes a moment to end. It has its own job, and its own variables."""
    node.wait_for(lambda: len(node.processes("worker")) <= 1, "the old worker has ended")


@pytest.fixture
def job(shop: Cluster) -> Iterator[None]:
    """Let the threads of project/with_job begin to query."""
    switch = Path(shop.directory, "job-is-on")
    switch.touch()
    yield
    switch.unlink()


@pytest.mark.usefixtures("job")
def test_a_primary_returns(shop: Cluster, service: Service, server: str) -> None:
    """It shows nothing that it has cached when it first was the primary. The job from ready() follows the role."""
    first, (second, other) = shop.primary, shop.replicas
    customers = Customers(service)
    for step, primary in enumerate([first, second, first]):
        wait_for_one_worker(primary)
        if step:
            shop.promote(primary)
        cached = "read_through_default,read_through_files"
        assert customers.send(other, f"{cached},write,{cached}").json == [step, step, f"r{2 * step} row", step, step]
        # Only gunicorn can replace its workers.
        count = 2 if step == 2 and server == "uvicorn" else 1
        assert customers.send(other, "count_in_variable").json == [count]

        assert add_author(other, f"due mail{step}").status == 200
        done = f"mail{step} by {primary.name}"
        shop.wait_for(lambda done=done: done in authors(other), "the job has run", timeout=30)
        senders = [node for node in shop.nodes for _ in node.found(f"the job sends due mail{step}")]
        assert senders == [primary]
    assert not any(node.found("Exception in thread") for node in shop.nodes)
