"""Health checks on the URLs that load balancers ask."""

from __future__ import annotations

import time
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from tests.cluster.forwarding.conftest import StartSite
from tests.cluster.forwarding.site import Site, SiteNode
from tests.cluster.run.nodes import raft_nodes
from tests.cluster.test_check_command import check
from tests.local_server import LocalServer
from tests.machine import suspend, wait_until
from tests.verdicts import check_duration

pytestmark = pytest.mark.cluster


def statuses(node: SiteNode) -> dict[str, int]:
    """Return the status of each health check but liveness, which needs litefs_run."""
    return {name: node.fetch("GET", f"/litefs/{name}").status for name in ("primary", "replica", "readiness")}


def test_roles(site: Site) -> None:
    primary, *replicas = site.nodes
    assert statuses(primary) == {"primary": 200, "replica": 503, "readiness": 200}
    for replica in replicas:
        assert statuses(replica) == {"primary": 503, "replica": 200, "readiness": 200}


def test_answer(site: Site) -> None:
    reply = site.nodes[1].fetch("GET", "/litefs/primary")
    answer = reply.json
    assert 0 <= answer.pop("lag") < 5
    assert answer == {"node": "node2", "role": "replica", "primary": "node1", "reason": "This node is a replica."}
    assert "no-store" in (reply.get("Cache-Control") or "")
    assert not reply.all("Set-Cookie")


def test_lag(site: Site) -> None:
    replica = site.nodes[1]
    assert replica.fetch("GET", "/litefs/replica?lag=1m").status == 200
    reply = replica.fetch("GET", "/litefs/replica?lag=0.001ms")
    assert reply.status == 503
    assert "behind, more than 1e-06 s" in reply.json["reason"]


@pytest.mark.parametrize(
    ("target", "reason"),
    [
        ("replica?lag=2", "lag='2' is not a number with a unit (ms, s, m), like 500ms or 2s."),
        ("replica?lag=2h", "lag='2h' is not a number"),
        ("readiness?lag=", "lag='' is not a number"),
        ("replica?log=2s", "Unknown parameter 'log'. Allowed: lag."),
        ("primary?lag=2s", "Unknown parameter 'lag'. This URL has none."),
    ],
)
def test_invalid_parameters(site: Site, target: str, reason: str) -> None:
    reply = site.nodes[1].fetch("GET", f"/litefs/{target}")
    assert reply.status == 400
    assert reason in reply.json["reason"]


def test_methods(site: Site) -> None:
    """HAProxy sends OPTIONS by default, some others HEAD. Nothing is forwarded."""
    replica = site.nodes[1]
    assert replica.fetch("HEAD", "/litefs/replica").status == 200
    assert replica.fetch("OPTIONS", "/litefs/replica/").status == 200
    assert replica.fetch("POST", "/litefs/primary").status == 405


def test_metrics(site: Site) -> None:
    """They need no litefs_run. Its own are left out."""
    reply = site.nodes[1].fetch("GET", "/litefs/metrics")
    assert reply.status == 200
    assert "litefs_django_up 1.0" in reply.text
    assert "litefs_db_txid" in reply.text
    assert "\nlitefs_django_uptime_seconds" not in reply.text


def test_any_host_name(site: Site) -> None:
    """A load balancer sends an IP address as Host."""
    assert site.nodes[0].fetch("GET", "/litefs/primary", headers=[("Host", "192.0.2.1")]).status == 200


def test_other_urls_are_the_projects(site: Site) -> None:
    assert "reason" not in site.nodes[0].fetch("GET", "/litefs/other").text


def test_litefs_check_finds_swapped_urls(site: Site, litefs_binary: Path) -> None:
    """The command asks each URL for the name of its node."""
    first, second, third = site.nodes

    def found(**urls: str) -> list[str]:
        nodes = {name: {**node, "URL": urls.get(name, node["URL"])} for name, node in first.litefs["NODES"].items()}
        findings = check(first, BINARY=str(litefs_binary), NODES=nodes)[1]
        return [finding["message"] for finding in findings if finding["subject"] == "forwarding"]

    assert found() == []
    assert found(node2=third.url, node3=second.url) == [
        f'LITEFS["NODES"]["node2"]["URL"]: {third.url} is the URL of node3.',
        f'LITEFS["NODES"]["node3"]["URL"]: {second.url} is the URL of node2.',
    ]


def test_litefs_check_finds_a_server_with_other_settings(site: Site, litefs_binary: Path) -> None:
    """It answers without LiteFSMiddleware."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_error(404)

    nodes = site.nodes[0].litefs["NODES"]
    with LocalServer(Handler) as other:
        nodes = {**nodes, "node2": {**nodes["node2"], "URL": other.url}}
        findings = check(site.nodes[0], BINARY=str(litefs_binary), NODES=nodes)[1]
    messages = [finding["message"] for finding in findings if finding["subject"] == "forwarding"]
    assert [message.partition(" If ")[0] for message in messages] == [
        f"The server at {other.url} does not use LiteFSMiddleware."
    ]


@pytest.mark.slow
def test_litefs_hangs(start_site: StartSite, server: str) -> None:
    site = start_site(server)
    litefs = site.nodes[0].litefs_node
    litefs.pause()
    try:
        began = time.monotonic()
        reply = site.nodes[0].fetch("GET", "/litefs/readiness")
    finally:
        litefs.resume()
    assert reply.status == 503
    assert reply.json["reason"] == "LiteFS did not respond within 1 s."
    check_duration(time.monotonic() - began, below=5)


@pytest.mark.slow
def test_liveness(tmp_path: Path, litefs_binary: Path) -> None:
    (node,) = raft_nodes(1, tmp_path, litefs_binary)
    cluster: Any = SimpleNamespace(nodes=[node], primary=node, wait_equal=lambda *names: None)
    with node:
        node.start_and_wait()
        node.wait_for(node.is_primary, "it is the primary")
        with Site(cluster, "gunicorn", tmp_path) as site:
            (server,) = site.nodes
            assert server.fetch("GET", "/litefs/liveness").status == 200
            supervisor = psutil.Process(node.pid)
            suspend(supervisor.pid)
            try:
                wait_until(
                    lambda: server.fetch("GET", "/litefs/liveness").status == 503, "litefs_run counts as not running"
                )
            finally:
                supervisor.resume()
            wait_until(lambda: server.fetch("GET", "/litefs/liveness").status == 200, "it is running again")
