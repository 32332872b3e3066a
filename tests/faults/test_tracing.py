"""A site with Sentry and OpenTelemetry, which change forwarded requests, loses its primary."""

import pytest

from tests.support.fixtures import MakeCluster
from tests.support.traffic import Traffic


@pytest.mark.exhaustive
def test_kill_the_primary(start_cluster: MakeCluster) -> None:
    """Only requests that the primary was processing fail."""
    cluster = start_cluster(server="gunicorn", django={"TRACING": True})
    with Traffic(cluster.replicas) as traffic, traffic.disturbed():
        cluster.primary.kill("all")
    traffic.check(cluster)
    assert {write.status for write in traffic.visits} <= {200, 500, 503, 504}
    assert all(node.found("SENTRY") for node in cluster.nodes)
