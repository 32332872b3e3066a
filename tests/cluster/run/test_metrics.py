"""/litefs/metrics of two nodes that serve a site with several processes."""

import psutil
import pytest

from tests.support.fixtures import MakeCluster
from tests.support.metrics import WITH_METRICS, Samples, samples
from tests.support.node import Node
from tests.support.visitor import Visit, Visitor

pytestmark = pytest.mark.slow


@pytest.fixture
def nodes(shared_cluster: MakeCluster) -> list[Node]:
    """The primary and a replica."""
    cluster = shared_cluster(2, server_options=["--workers=2"], **WITH_METRICS)
    return [cluster.primary, cluster.replica]


def write(node: Node) -> Visit:
    visit = Visitor().write(node, "autocommit", method="GET")
    assert visit.status == 200, visit
    return visit


def complete_samples(node: Node) -> Samples:
    """Read the metrics until none is left out: on a busy machine some take too long."""
    found: Samples = {}

    def is_complete() -> bool:
        found.update(samples(node))
        names = {name for name, _ in found}
        return names >= {"litefs_django_uptime_seconds", "litefs_django_clock_offset_seconds", "litefs_db_txid"}

    node.wait_for(is_complete, "all metrics are there")
    return found


def test_node(nodes: list[Node]) -> None:
    primary, replica = nodes
    found = complete_samples(primary)
    assert found["litefs_django_up", ""] == found["litefs_django_is_primary", ""] == 1
    assert found["litefs_django_position", "default"] == found["litefs_db_txid", "db.sqlite3"] > 0
    assert found["litefs_django_elections_total", ""] >= 1
    assert found["litefs_django_restarts_total", ""] == 0
    assert found["litefs_django_uptime_seconds", ""] > 0
    assert found["litefs_django_free_disk_bytes", ""] > 0
    assert found["litefs_django_clock_offset_seconds", replica.name] == 0
    assert found["litefs_django_unknown_commits_total", "default"] == 0  # exists before it is needed
    assert found["litefs_django_in_sync", replica.name] == found["litefs_django_standby", replica.name] == 1
    found = complete_samples(replica)
    assert ("litefs_django_standby", primary.name) not in found
    assert found["litefs_django_up", ""] == 1
    assert found["litefs_django_is_primary", ""] == 0
    assert 0 < found["litefs_django_lag_seconds", ""] < 5
    assert found["litefs_db_lag_seconds", "db.sqlite3"] >= 0
    assert found["litefs_django_without_primary_seconds_total", ""] > 0  # while the nodes started


@pytest.mark.exhaustive
def test_all_processes_are_counted(nodes: list[Node]) -> None:
    primary, replica = nodes
    before = samples(primary), samples(replica)
    for _ in range(10):
        write(replica)
    for _ in range(5):  # either process responds
        after = samples(primary), samples(replica)

        def added(node: int, name: str, label: str, after: tuple[Samples, Samples] = after) -> float:
            return after[node][name, label] - before[node].get((name, label), 0)

        commits = added(0, "litefs_django_commit_duration_seconds_count", "default")
        assert commits >= 20
        assert added(0, "litefs_django_writer_lock_wait_seconds_count", "default") == commits
        assert added(1, "litefs_django_forwarded_request_duration_seconds_count", "answered") == 10


@pytest.mark.exhaustive
def test_ended_process(nodes: list[Node]) -> None:
    """Its counts remain, and its files are removed."""
    primary = nodes[0]
    worker = psutil.Process(int(write(primary).thread.partition("/")[0]))
    before = samples(primary)
    files = primary.run_path / "metrics"
    assert list(files.glob(f"*_{worker.pid}.db"))
    worker.terminate()
    primary.wait_for(lambda: not worker.is_running(), "the worker has ended")
    for _ in range(2):
        after = samples(primary)
        for name in ("commit_duration_seconds_count", "commit_duration_seconds_sum", "unknown_commits_total"):
            assert after[f"litefs_django_{name}", "default"] == before[f"litefs_django_{name}", "default"]
        assert not list(files.glob(f"*_{worker.pid}.db"))


@pytest.mark.exhaustive
def test_proxied_request(nodes: list[Node]) -> None:
    reply = nodes[0].fetch("GET", "/litefs/metrics", headers=[("X-Forwarded-For", "192.0.2.1")])
    assert reply.status == 403
    assert "came through a proxy" in reply.text


def test_django_prometheus(nodes: list[Node]) -> None:
    primary, _ = nodes
    before = samples(primary)
    write(primary)
    after = samples(primary)
    for name in ("execute_total", "query_duration_seconds_count"):
        assert after[f"django_db_{name}", "default"] >= before.get((f"django_db_{name}", "default"), 0) + 3
    assert after["django_db_new_connections_total", "default"] > 0
    assert after["django_http_requests_before_middlewares_total", ""] > 0
