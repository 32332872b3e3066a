"""LiteFS's requests to Consul, and the responses."""

import asyncio
import json
from types import SimpleNamespace
from typing import Any
from unittest.mock import call, create_autospec

import pytest

from litefs_django.cluster.election.consul_api import ConsulApi
from litefs_django.cluster.election.http_server import Request
from litefs_django.cluster.election.lease import LeaseOutcome, LeaseService
from litefs_django.cluster.raft.rules.state import HeldLease, State
from litefs_django.cluster.raft.rules.timing import LeaseTimes

KEY = "litefs/mysite"
LEASE = f"/v1/kv/{KEY}"
CLUSTER_ID = f"{LEASE}/clusterid"


def answer(method: str, path: str, query: dict[str, str], body: bytes) -> tuple[Any, list[Any]]:
    """Return the JSON of the response, None for an unknown request, and the calls of the lease service."""
    state = State(lease=HeldLease(session="s1", node="web1", value="value", ttl=3.0, grant=1))
    member: Any = SimpleNamespace(name="web1", state=state, times=LeaseTimes(3.0))
    lease = create_autospec(LeaseService, instance=True)
    lease.acquire.return_value = lease.renew.return_value = lease.release.return_value = LeaseOutcome.DONE
    lease.ensure_current.return_value = lease.write_cluster_id.return_value = True
    lease.read_cluster_id.return_value = "LFSC1"
    lease.member = member
    api = ConsulApi(lease, KEY, relays={}, may_follow=lambda holder: True)
    response = asyncio.run(api._answer_litefs(Request(method, path, query, body)))
    return None if response is None else json.loads(response.text or ""), lease.mock_calls


@pytest.mark.slow
@pytest.mark.parametrize(
    ("request_", "response", "called"),
    [
        (
            ("GET", LEASE, {}, b""),
            [{"Key": KEY, "Value": "dmFsdWU=", "Flags": 0, "Session": "s1"}],
            call.ensure_current(),
        ),
        (
            ("GET", CLUSTER_ID, {}, b""),
            [{"Key": f"{KEY}/clusterid", "Value": "TEZTQzE=", "Flags": 0, "Session": ""}],
            call.read_cluster_id(),
        ),
        (("PUT", CLUSTER_ID, {}, b"LFSC1"), True, call.write_cluster_id("LFSC1")),
        (("PUT", LEASE, {"acquire": "s1"}, b'{"hostname":"a"}'), True, call.acquire("s1", '{"hostname":"a"}')),
        (
            ("PUT", "/v1/session/renew/s1", {}, b""),
            [{"ID": "s1", "Name": "litefs", "TTL": "3s", "Behavior": "delete"}],
            call.renew("s1"),
        ),
        (("PUT", LEASE, {"release": "s1"}, b""), True, call.release("s1")),
        (("PUT", "/v1/session/destroy/s1", {}, b""), True, call.release("s1")),
    ],
)
def test_request(request_: tuple[str, str, dict[str, str], bytes], response: Any, called: Any) -> None:
    method, path, query, body = request_
    assert answer(method, path, query, body) == (response, [called])
    assert answer("DELETE", path, query, body) == (None, [])
    assert answer(method, path.replace("/v1/", "/v2/"), query, body) == (None, [])


def test_each_session_is_new() -> None:
    first, second = (answer("PUT", "/v1/session/create", {}, b'{"TTL":"3s"}')[0] for _ in range(2))
    assert first.keys() == {"ID"}
    assert first != second


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PUT", LEASE, b"{}"),
        ("PUT", CLUSTER_ID, b""),
        ("PUT", CLUSTER_ID, b"\xff"),
        ("GET", "/v1/kv/litefs", b""),
        ("GET", "/v1/session/create", b""),
    ],
)
def test_other_requests_are_unknown(method: str, path: str, body: bytes) -> None:
    assert answer(method, path, {}, body) == (None, [])
