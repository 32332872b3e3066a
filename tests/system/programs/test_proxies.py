"""The load balancer configurations of the documentation, with the real programs."""

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.local_server import LocalServer
from tests.support.machine import free_ports, suspend
from tests.support.node import Node
from tests.support.processes import is_alive
from tests.support.traffic import Traffic
from tests.support.visitor import Visitor
from tests.system.programs.proxy import HOST, Proxy

PROGRAMS = ("haproxy", "nginx", "caddy")
SETTINGS = {"PAGES": "all", "ALLOWED_HOSTS": [HOST], "SECURE_PROXY_SSL_HEADER": ["HTTP_X_FORWARDED_PROTO", "https"]}
PRIVATE_PATHS = (
    "/litefs/readiness",
    "/%6citefs/readiness",
    "/litefs%2Freadiness",
    "/%2flitefs/readiness",
    "//litefs/readiness",
    "/./litefs/readiness",
    "/x/../litefs/readiness",
    "/litefs/readiness/",
    f"https://{HOST}/%6citefs/readiness",
)


@pytest.fixture
def site(shared_cluster: MakeCluster) -> Cluster:
    return shared_cluster(server="gunicorn", django=SETTINGS)


@pytest.fixture
def proxies(site: Cluster, tmp_path: Path) -> Iterator[list[Proxy]]:
    with ExitStack() as stack:
        yield [stack.enter_context(Proxy(program, site.nodes, tmp_path / program)) for program in PROGRAMS]


def wait_until_used(node: Node, proxies: list[Proxy]) -> None:
    for proxy in proxies:
        node.wait_for(partial(proxy.uses, node), f"{proxy.name} uses {node.name}")


@pytest.mark.parametrize("program", PROGRAMS)
def test_headers_and_private_paths(site: Cluster, program: str, tmp_path: Path) -> None:
    """Django sees the visitor's scheme, host and address. A visitor can neither set them, nor reach the checks."""
    with Proxy(program, site.nodes, tmp_path) as proxy:
        forged = [("X-Forwarded-Proto", "http"), ("X-Forwarded-For", "192.0.2.1"), ("X-Real-IP", "192.0.2.1")]
        reply = proxy.fetch("GET", "/who/", headers=forged)
        assert reply.json["url"] == f"https://{HOST}/who/"
        assert reply.json["secure"]
        assert reply.json["headers"]["X-Forwarded-For"].endswith("127.0.0.1")
        assert reply.json["headers"]["X-Real-Ip"] == "127.0.0.1"
        for path in PRIVATE_PATHS:
            reply = proxy.fetch("GET", path)
            assert reply.status in (301, 404), path
            assert b"reason" not in reply.body, path


def test_visitors(site: Cluster, proxies: list[Proxy]) -> None:
    """A restart of the primary, and the loss of its machine, each cost a visitor at most two requests."""
    steps = Visitor.write, Visitor.read, partial(Visitor.write, method="GET"), Visitor.read
    with Traffic(proxies, *steps) as traffic:
        for end in (Node.stop, Node.kill_remaining):
            traffic.pause = 0.05
            end(node := site.primary)
            for _ in range(5):
                traffic.wait_for_writes()
            traffic.pause = 0.3  # nginx may avoid the node for ten seconds
            site.start()
            wait_until_used(node, proxies)
        traffic.wait_for_writes()
    for program in PROGRAMS:
        failed = [visit for visit in traffic.visits if visit.asked == program and visit.status != 200]
        assert len(failed) <= 4, failed
        assert {visit.status for visit in failed} <= {500, 502, 503, 504}, failed


@pytest.mark.exhaustive
def test_litefs_hangs(site: Cluster, proxies: list[Proxy]) -> None:
    """HAProxy and Caddy stop using the node.

    They use it again once litefs_run has restarted LiteFS.
    """
    haproxy, _, caddy = proxies
    node = site.replica
    litefs = node.litefs_process()
    suspend(litefs.pid)
    node.wait_for(lambda: not haproxy.uses(node), "HAProxy uses other nodes")
    node.wait_for(lambda: not caddy.uses(node), "Caddy uses other nodes")
    node.wait_for(lambda: not is_alive(litefs), "litefs_run has ended LiteFS")
    node.wait_ready()
    wait_until_used(node, proxies)


def test_haproxy_finds_the_primary(site: Cluster, tmp_path: Path) -> None:
    """It sends WebSockets there."""
    old, new = site.primary, site.replica
    with Proxy("haproxy", site.nodes, tmp_path) as proxy:
        site.wait_for(lambda: proxy.healthy_servers("primary") == [f"web{site.host(old)}"], "it finds the primary")
        site.promote(new)
        site.wait_for(lambda: proxy.healthy_servers("primary") == [f"web{site.host(new)}"], "it finds the new one")
        upgrade = [("Connection", "Upgrade"), ("Upgrade", "websocket"), ("Sec-WebSocket-Key", "a" * 22 + "==")]
        assert {proxy.fetch("GET", "/has/?name=x", headers=upgrade).json["node"] for _ in site.nodes} == {new.name}


def test_reads_without_a_majority(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """No node passes the health check, so each proxy uses the last one nevertheless."""
    site = make_cluster(server="gunicorn", django=SETTINGS, READS=["/has/"], FORWARDING_TIMEOUT=1)
    with site, ExitStack() as stack:
        proxies = [stack.enter_context(Proxy(program, site.nodes, tmp_path / program)) for program in PROGRAMS]
        haproxy = proxies[0]
        survivor = site.replica
        for node in site.others(survivor):
            node.kill_remaining()
        site.wait_for(lambda: survivor.fetch("GET", "/litefs/serving").status == 503, "the outage has begun")
        site.wait_for(lambda: not haproxy.healthy_servers("nodes"), "HAProxy has noticed it")
        for proxy in proxies:
            site.wait_for(partial(shows_page, proxy), f"{proxy.name} shows a page")


def shows_page(proxy: Proxy) -> bool:
    return proxy.fetch("GET", "/has/?name=x").status == 200


@pytest.mark.parametrize("program", PROGRAMS)
def test_only_failed_connections_are_repeated(program: str, tmp_path: Path) -> None:
    """A GET that has arrived may have charged a card. The first node is down.

    The others keep their connections open, because some proxies repeat a request whose reused connection breaks.
    """
    arrived = []

    class Server(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            if self.path == "/unanswered/":
                arrived.append(self.path)
                self.close_connection = True
            else:
                body = self.rfile.read(int(self.headers["Content-Length"] or 0))
                self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))

        do_POST = do_GET  # noqa: N815

    with LocalServer(Server) as second, LocalServer(Server) as third:
        ports = [*free_ports(1), urlsplit(second.url).port, urlsplit(third.url).port]
        nodes: Any = [SimpleNamespace(address="127.0.0.1", port=port) for port in ports]
        with Proxy(program, nodes, tmp_path) as proxy:
            assert [proxy.fetch("POST", "/", b"form").body for _ in range(6)] == [b"form"] * 6
            assert [proxy.fetch("GET", "/").status for _ in range(6)] == [200] * 6
            assert {proxy.fetch("GET", "/unanswered/").status for _ in range(3)} <= {502, 504}
    assert len(arrived) == 3
