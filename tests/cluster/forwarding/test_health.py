"""Health checks on the URLs that load balancers ask."""

import json
from http.server import BaseHTTPRequestHandler

import pytest

from litefs_django.monitoring.health_checks import quick_readiness
from tests.support.cluster import Cluster
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.local_server import LocalServer
from tests.support.node import Node
from tests.support.variants import uvicorn_is_exhaustive


def statuses(node: Node) -> list[int]:
    return [node.fetch("GET", f"/litefs/{name}").status for name in ("primary", "replica", "readiness", "liveness")]


def test_roles(site: Cluster) -> None:
    assert statuses(site.primary) == [200, 503, 200, 200]
    for replica in site.replicas:
        assert statuses(replica) == [503, 200, 200, 200]


def test_answer(site: Cluster) -> None:
    reply = site.replica.fetch("GET", "/litefs/primary")
    answer = reply.json
    assert 0 <= answer.pop("lag") < 5
    assert answer.pop("reason") == "This node is a replica."
    assert answer == {"node": site.replica.name, "role": "replica", "primary": site.primary.name}
    assert "no-store" in (reply.get("Cache-Control") or "")
    assert not reply.all("Set-Cookie")


def test_lag(site: Cluster) -> None:
    replica = site.replica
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
def test_invalid_parameters(site: Cluster, target: str, reason: str) -> None:
    reply = site.replica.fetch("GET", f"/litefs/{target}")
    assert reply.status == 400
    assert reason in reply.json["reason"]


def test_methods(site: Cluster) -> None:
    """HAProxy sends OPTIONS by default, some others HEAD. Nothing is forwarded."""
    replica = site.replica
    assert replica.fetch("HEAD", "/litefs/replica").status == 200
    assert replica.fetch("OPTIONS", "/litefs/replica/").status == 200
    assert replica.fetch("POST", "/litefs/primary").status == 405


def test_any_host_name(site: Cluster) -> None:
    """A load balancer sends an IP address as Host."""
    assert site.primary.fetch("GET", "/litefs/primary", headers=[("Host", "192.0.2.1")]).status == 200


def test_the_public_check_names_no_node(site: Cluster) -> None:
    for node in site.nodes:
        reply = node.fetch("GET", "/litefs/serving")
        assert (reply.status, reply.json) == (200, {"serving": True})
    late = "/litefs/serving?lag=0ms"
    site.wait_for(lambda: site.replica.fetch("GET", late).json == {"serving": False}, "the replica lags")


def test_readiness_without_a_body(site: Cluster) -> None:
    def ask() -> tuple[int, str]:
        reply = replica.fetch("GET", "/litefs/readiness", headers=[("Prefer", "return=minimal")])
        return reply.status, reply.text

    replica = site.replica
    assert [quick_readiness(node.settings) for node in site.nodes] == [True] * 3, "None would need the whole check"
    assert ask() == (200, "")
    with replica.paused("litefs"):
        site.wait_for(lambda: ask() == (503, ""), "the check notices that LiteFS hangs")
    site.wait_for(lambda: ask() == (200, ""), "it is ready again")


def test_other_urls_are_the_projects(site: Cluster) -> None:
    assert "reason" not in site.primary.fetch("GET", "/litefs/other").text


@pytest.mark.exhaustive
def test_liveness(start_cluster: MakeCluster) -> None:
    node = start_cluster(1, server="gunicorn", LEASE_TTL=LONG_LEASE).primary
    assert node.fetch("GET", "/litefs/liveness").status == 200
    with node.paused("supervisor"):
        node.wait_for(lambda: node.fetch("GET", "/litefs/liveness").status == 503, "litefs_run counts as not running")
        assert node.fetch("GET", "/litefs/serving").status == 503
    node.wait_for(lambda: node.fetch("GET", "/litefs/liveness").status == 200, "it is running again")


@uvicorn_is_exhaustive
@pytest.mark.slow
def test_litefs_check_asks_each_url_for_its_node(site: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second, third = site.nodes

    class WithoutMiddleware(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_error(404)

    def found(**urls: str) -> list[str]:
        nodes = {name: node | {"URL": urls.get(name, node["URL"])} for name, node in site.members.items()}
        monkeypatch.setitem(first.litefs, "NODES", nodes)
        done = first.run_command("litefs_check", "--format=json")
        answer = json.loads(done.stdout)
        assert done.returncode == bool(answer["errors"])
        findings = [finding for finding in answer["findings"] if finding["subject"] == "forwarding"]
        assert all(finding["hint"] or finding["id"] for finding in findings)
        return [finding["message"].partition(" If ")[0] for finding in findings]

    assert found() == []
    assert found(node2=third.url, node3=second.url) == [
        f'LITEFS["NODES"]["node2"]["URL"]: {third.url} is the URL of node3.',
        f'LITEFS["NODES"]["node3"]["URL"]: {second.url} is the URL of node2.',
    ]
    with LocalServer(WithoutMiddleware) as other:
        assert found(node2=other.url) == [f"The server at {other.url} does not use LiteFSMiddleware."]
