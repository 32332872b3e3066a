"""Health checks in states that take real nodes too long to reach. Others: tests/cluster/forwarding/test_health.py."""

import json
import socket
from typing import Any

import pytest
from django.test import RequestFactory

from litefs_django.conf.parse import parse_settings
from litefs_django.health.status.results import NodeStatus
from litefs_django.litefs.positions import Position
from litefs_django.monitoring.endpoints import access_problem, find_endpoint
from litefs_django.monitoring.health_checks import _role_fault
from tests.support.machine import SECRET
from tests.unit.configuring import TWO_NODES, Configure

# A former primary whose peers have failed has not been in sync with another one.
FORMER_PRIMARY = NodeStatus(name="a", role="replica", positions={"db.sqlite3": Position(1, "0" * 16)})
EMPTY = NodeStatus(name="a", role="replica")

BEARER: dict[str, Any] = {"HTTP_AUTHORIZATION": f"Bearer {SECRET}"}


@pytest.mark.parametrize(
    ("check", "status", "max_lag", "is_true"),
    [
        ("readiness", FORMER_PRIMARY, None, True),
        ("readiness", FORMER_PRIMARY, 2.0, False),
        ("readiness", EMPTY, None, False),
        ("replica", FORMER_PRIMARY, None, False),
    ],
)
def test_without_a_primary(check: str, status: NodeStatus, max_lag: float | None, is_true: bool) -> None:
    """The node serves reads, so a load balancer may use it."""
    assert bool(_role_fault(check, status, max_lag)) is not is_true


@pytest.mark.parametrize(("has_outage", "status"), [(False, 200), (True, 503)])
def test_a_node_in_an_outage_is_not_serving(
    configure: Configure, monkeypatch: pytest.MonkeyPatch, has_outage: bool, status: int
) -> None:
    configure(TWO_NODES)
    monkeypatch.setattr("litefs_django.monitoring.health_checks.is_ready", lambda settings, max_lag: True)
    monkeypatch.setattr("litefs_django.node.has_outage", lambda: has_outage)
    endpoint = find_endpoint(RequestFactory().get("/litefs/serving"))
    assert endpoint is not None
    assert endpoint().status_code == status


@pytest.mark.parametrize("check", ["primary", "replica", "readiness", "liveness"])
@pytest.mark.parametrize(
    ("client", "is_visitor"),
    [
        ({"REMOTE_ADDR": "127.0.0.1"}, False),
        ({"REMOTE_ADDR": "10.0.0.9"}, False),
        ({"REMOTE_ADDR": "2a00::1"}, False),  # a node
        ({"REMOTE_ADDR": "2a00::2"}, True),
        ({"REMOTE_ADDR": "127.0.0.1", "HTTP_X_FORWARDED_PROTO": "https"}, True),
    ],
)
def test_visitors_get_no_names_or_reasons(
    configure: Configure, monkeypatch: pytest.MonkeyPatch, check: str, client: dict[str, Any], is_visitor: bool
) -> None:
    configure({"NODE": "a", "NODES": {"a": {"ADDRESS": "2a00::1"}}})
    monkeypatch.setattr("litefs_django.monitoring.health_checks.run_check", lambda *arguments: (EMPTY, "Reason."))
    endpoint = find_endpoint(RequestFactory().get(f"/litefs/{check}", **client))
    assert endpoint is not None
    response = endpoint()
    assert response.status_code == 503
    details = {"node": "a", "role": "replica", "primary": None, "lag": None, "reason": "Reason."}
    assert json.loads(response.content) == ({check: False} if is_visitor else details)


def test_metrics_are_optional(configure: Configure) -> None:
    request = RequestFactory().get("/litefs/metrics")
    configure(TWO_NODES)
    assert find_endpoint(request) is None
    configure({**TWO_NODES, "METRICS": {}})
    assert find_endpoint(request) is not None


def problem(client: str | None, litefs: dict[str, Any] | None = None, **headers: Any) -> str:
    request = RequestFactory().get("/litefs/metrics", **headers)
    request.META["REMOTE_ADDR"] = client
    return access_problem(request, parse_settings({**TWO_NODES, "METRICS": {}, **(litefs or {})}, {}))


@pytest.mark.parametrize("client", ["127.0.0.1", "::1", "::ffff:127.0.0.1", "10.0.0.1", "10.0.0.2"])
def test_nodes_by_default(client: str) -> None:
    assert not problem(client)


def test_host_names_are_not_resolved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, port: [(0, 0, 0, "", ("10.0.0.9", 0))])
    assert problem("10.0.0.9", {"NODES": {"a": {"ADDRESS": "a.example.com"}, "b": {"ADDRESS": "10.0.0.2"}}})


def test_others_by_default() -> None:
    assert problem("10.0.0.9") == (
        '10.0.0.9 is not in LITEFS["METRICS"]["ADDRESSES"]. Add it, or send the token in LITEFS["METRICS"]["TOKEN"] as '
        '"Authorization: Bearer TOKEN".'
    )


def test_addresses_replace_the_default() -> None:
    metrics = {"METRICS": {"ADDRESSES": ["10.0.0.9", "10.1.0.0/16"]}}
    assert not problem("10.0.0.9", metrics)
    assert not problem("10.1.2.3", metrics)
    assert problem("127.0.0.1", metrics)


@pytest.mark.parametrize("header", ["HTTP_X_FORWARDED_FOR", "HTTP_FORWARDED"])
def test_proxy_on_the_same_machine(header: str) -> None:
    """A request from the internet has the address of the proxy."""
    headers: dict[str, Any] = {header: "for=192.0.2.1"}
    assert "came through a proxy" in problem("127.0.0.1", **headers)
    assert not problem("127.0.0.1", {"METRICS": {"TOKEN": SECRET}}, **headers, **BEARER)


@pytest.mark.parametrize("client", [None, "", "localhost"])
def test_unix_socket(client: str | None) -> None:
    """gunicorn passes an empty address, uvicorn none, and waitress "localhost"."""
    assert "Unix socket" in problem(client)
    assert not problem(client, {"METRICS": {"TOKEN": SECRET}}, **BEARER)


def test_token() -> None:
    assert not problem("10.0.0.9", {"METRICS": {"TOKEN": ["the next token, which is also accepted", SECRET]}}, **BEARER)
    assert problem("127.0.0.1", {"METRICS": {"TOKEN": "another token of at least 32 bytes"}}, **BEARER).startswith(
        "The token is not"
    )
    assert problem("127.0.0.1", **BEARER).startswith("The token is not")
