"""The load balancer configurations of the documentation, with the real programs: `tox run -e proxies`."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.cluster.forwarding.proxy import HOST, Proxy, address_of
from tests.cluster.forwarding.site import environment
from tests.cluster.forwarding.visitors import Visitors
from tests.cluster.run.applications import web_server
from tests.cluster.run.nodes import SupervisedNode, primary_of, raft_nodes, wait_equal
from tests.machine import free_ports, suspend, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.proxies]

PROGRAMS = ("haproxy", "nginx", "caddy")
SETTINGS = {"ALLOWED_HOSTS": [HOST], "SECURE_PROXY_SSL_HEADER": ["HTTP_X_FORWARDED_PROTO", "https"]}


@pytest.fixture(scope="module")
def proxies(tmp_path_factory: pytest.TempPathFactory, litefs_binary: Path) -> Iterator[dict[str, Proxy]]:
    """All three programs in front of the same three nodes, which elect their primary."""
    if missing := [program for program in PROGRAMS if shutil.which(program) is None]:
        pytest.fail(f"Not installed: {missing}. apt-get install haproxy nginx-light caddy", pytrace=False)
    directory = tmp_path_factory.mktemp("proxies")
    nodes, ports = raft_nodes(3, directory, litefs_binary), free_ports(3)
    for node, port in zip(nodes, ports, strict=True):
        node.litefs["NODES"][node.name]["URL"] = f"http://127.0.0.1:{port}"
        node.environment = environment({}, SETTINGS)
    with ExitStack() as stack:
        for node in nodes:
            stack.enter_context(node)
            start(node)
        created = partial(primary_of(nodes).run_command, "migrate", "--run-syncdb", "-v0")
        wait_until(lambda: not created().returncode, "the tables are created", context=nodes[0].output)
        wait_equal(nodes)
        found = {}
        for program in PROGRAMS:
            (directory / program).mkdir()
            found[program] = stack.enter_context(Proxy(program, nodes, directory / program))
        yield found


@pytest.fixture(params=PROGRAMS)
def proxy(request: pytest.FixtureRequest, proxies: dict[str, Proxy]) -> Proxy:
    """Return each proxy."""
    return proxies[request.param]


def start(node: SupervisedNode) -> None:
    node.start(application=web_server("gunicorn", address_of(node)))


def test_headers(proxy: Proxy) -> None:
    """Django sees the visitor's scheme and host. The visitor cannot set them."""
    reply = proxy.fetch("GET", "/who/", headers=[("X-Forwarded-Proto", "http"), ("X-Forwarded-For", "192.0.2.1")])
    assert reply.json["url"] == f"https://{HOST}/who/"
    assert reply.json["secure"]
    assert reply.json["headers"]["X-Forwarded-For"].endswith("127.0.0.1")


@pytest.mark.parametrize(
    "path",
    [
        "/litefs/readiness",
        "/%6citefs/readiness",
        "/litefs%2Freadiness",
        "/%2flitefs/readiness",
        "//litefs/readiness",
        "/./litefs/readiness",
        "/x/../litefs/readiness",
        "/litefs/readiness/",
        f"https://{HOST}/%6citefs/readiness",
    ],
)
def test_health_checks_are_private(proxy: Proxy, path: str) -> None:
    reply = proxy.fetch("GET", path)
    assert reply.status in (301, 404)
    assert b"reason" not in reply.body


def test_visitors(proxies: dict[str, Proxy]) -> None:
    """A restart of the primary, and the loss of its machine, each cost a visitor at most two requests."""
    nodes = proxies["nginx"].nodes
    sites: dict[str, Any] = {program: SimpleNamespace(nodes=[proxy]) for program, proxy in proxies.items()}
    visitors = [Visitors(site, sys.maxsize, 1, program) for program, site in sites.items()]

    def wait_for_requests() -> None:
        due = [each.seen.requests + 30 for each in visitors]
        wait_until(
            lambda: all(each.seen.requests > count for each, count in zip(visitors, due, strict=True)),
            lambda: f"the next requests {[each.seen for each in visitors]}",
        )

    def wait_until_used(node: SupervisedNode) -> None:
        for proxy in proxies.values():
            wait_until(partial(proxy.uses, node), f"{proxy.program} uses {node.name}", context=node.output)

    for each in visitors:
        each.start()
    try:
        wait_for_requests()
        restarted = primary_of(nodes)
        restarted.stop()
        wait_for_requests()
        start(restarted)
        wait_until_used(restarted)
        killed = primary_of(nodes)
        killed.kill_all()
        wait_for_requests()
        start(killed)
        wait_until_used(killed)
        wait_for_requests()
    finally:
        for each in visitors:
            each.cut_short()
        seen = {program: each.stop() for program, each in zip(proxies, visitors, strict=True)}
    for program, found in seen.items():
        print(f"{program}: {found.statuses}, slowest {found.slowest:.1f} s")
        assert found.requests - found.statuses[200] <= 4
        assert set(found.statuses) <= {200, 500, 502, 503, 504}


def test_litefs_hangs(proxies: dict[str, Proxy]) -> None:
    """HAProxy and Caddy stop using the node. nginx repeats the reads on other nodes after `proxy_read_timeout`.

    They use it again once litefs_run has restarted LiteFS.
    """
    nodes = proxies["nginx"].nodes
    primary = primary_of(nodes)
    node = next(node for node in nodes if node is not primary)
    suspend(node.litefs_process().pid)
    replies = [proxies["nginx"].fetch("GET", "/has/?name=x") for _ in nodes]
    assert all(reply.json["node"] != node.name for reply in replies)
    for proxy in (proxies["haproxy"], proxies["caddy"]):
        wait_until(lambda: not proxy.uses(node), f"{proxy.program} uses other nodes")  # noqa: B023
    node.wait_for_line("LiteFS has not responded for")
    for proxy in proxies.values():
        wait_until(partial(proxy.uses, node), f"{proxy.program} uses the node again")


def test_primary_backend(proxies: dict[str, Proxy]) -> None:
    """HAProxy sends writes to the new primary."""
    proxy = proxies["haproxy"]
    old = primary_of(proxy.nodes)
    names = {node.name: f"web{number}" for number, node in enumerate(proxy.nodes, 1)}
    wait_until(lambda: proxy.healthy_servers("primary") == [names[old.name]], "it has found the primary")
    assert old.run_command("litefs_promote", next(name for name in names if name != old.name)).returncode == 0
    new = primary_of(proxy.nodes)
    assert new is not old
    wait_until(lambda: proxy.healthy_servers("primary") == [names[new.name]], "it has found the new primary")


def test_primary_fails(proxies: dict[str, Proxy]) -> None:
    """HAProxy sends the next write to another node, which waits for the next primary."""
    proxy = proxies["haproxy"]
    primary = primary_of(proxy.nodes)
    wait_until(lambda: len(proxy.healthy_servers("primary")) == 1, "it has found the primary")
    primary.kill_all()
    try:
        assert proxy.fetch("POST", "/post/", {"name": "during the failover"}).status == 200
    finally:
        start(primary)
        wait_until(partial(proxy.uses, primary), "HAProxy uses the node again", context=primary.output)
