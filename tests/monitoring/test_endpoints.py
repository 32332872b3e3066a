"""Health checks in states that take real nodes too long to reach. Others: tests/cluster/forwarding/test_health.py."""

from __future__ import annotations

import pytest
from django.test import RequestFactory

from litefs_django._litefs.diagnosis.results import NodeStatus
from litefs_django._litefs.positions import Position
from litefs_django.monitoring.endpoints import _problem, find_endpoint
from tests.configuring import TWO_NODES, Configure

# A former primary whose peers have failed has not been in sync with another one.
FORMER_PRIMARY = NodeStatus(name="a", role="replica", positions={"db.sqlite3": Position(1, "0" * 16)})
EMPTY = NodeStatus(name="a", role="replica")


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
    assert bool(_problem(check, status, max_lag)) is not is_true


def test_metrics_are_optional(configure: Configure) -> None:
    request = RequestFactory().get("/litefs/metrics")
    configure(TWO_NODES)
    assert find_endpoint(request) is None
    configure({**TWO_NODES, "METRICS": {}})
    assert find_endpoint(request) is not None
