"""A site with Sentry and OpenTelemetry, which change forwarded requests, loses its primary."""

from __future__ import annotations

import pytest

from tests.cluster.raft.conftest import MakeCluster

pytestmark = [pytest.mark.cluster, pytest.mark.raft]


@pytest.mark.parametrize("asgi", [False, True], ids=["gunicorn", "uvicorn"])
@pytest.mark.ci_variants("uvicorn")
def test_kill_the_primary(make_cluster: MakeCluster, asgi: bool) -> None:
    """Clients write through all nodes. Only requests that the primary was processing fail."""
    cluster = make_cluster(asgi=asgi)
    for node in cluster.nodes:
        node.environment["DJANGO_SETTINGS_MODULE"] = "tests.cluster.raft.traced_project"
    with cluster:
        primary, replicas = cluster.primary, cluster.replicas
        failed = cluster.fails_now()
        cluster.kill(primary, "all")
        cluster.wait_for_writes(replicas, failed)
        cluster.restart(primary)
        print(cluster.finish())
        assert all(any("SENTRY" in line for line in node.lines) for node in cluster.nodes)
        errors = [
            write
            for write in cluster.all_writes()
            if write.said[:3] not in ("", "503", "504") and write.asked != primary.name and write.ended > failed
        ]
        assert not errors, errors[:5]
