"""/litefs/metrics of two nodes that serve a site with several processes."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.cluster.run.applications import web_server
from tests.cluster.run.nodes import SupervisedNode, primary_of, raft_nodes
from tests.machine import free_ports, suspend, wait_until
from tests.verdicts import check_duration

pytestmark = pytest.mark.cluster

ROOT = Path(__file__).parents[3]
WRITE = "/visit/autocommit/?visitor=ada&name=ada&calm_after=0&hold=0"

Samples = dict[tuple[str, str], float]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory, litefs_binary: Path) -> Iterator[list[SupervisedNode]]:
    """The primary and a replica."""
    with ExitStack() as stack:
        found = raft_nodes(2, tmp_path_factory.mktemp("metrics"), litefs_binary, METRICS={}, SYNCHRONOUS_MODE=True)
        ports = free_ports(2)
        for member, port in zip(found[0].litefs["NODES"].values(), ports, strict=True):
            member["URL"] = f"http://127.0.0.1:{port}"
        for node, port in zip(found, ports, strict=True):
            node.environment["DJANGO_SETTINGS_MODULE"] = "tests.cluster.run.metrics_project"
            stack.enter_context(node)
            node.start(application=web_server("gunicorn", f"127.0.0.1:{port}", workers=2, threads=4))
        for node in found:
            node.wait_for_line("Booting worker", count=2)
        primary = primary_of(found)
        assert not primary.run_command("migrate", "--run-syncdb", "-v0").returncode
        yield sorted(found, key=lambda node: node is not primary)


def fetch(node: SupervisedNode, path: str, **headers: str) -> str:
    url = node.litefs["NODES"][node.name]["URL"]
    with urlopen(Request(url + path, headers=headers), timeout=30) as response:
        body: bytes = response.read()
    return body.decode()


def samples(node: SupervisedNode) -> Samples:
    """Return the value of each metric, by name and by the value of its first label other than `le`."""
    return {
        (sample.name, next((value for name, value in sample.labels.items() if name != "le"), "")): sample.value
        for family in text_string_to_metric_families(fetch(node, "/litefs/metrics"))
        for sample in family.samples
    }


def complete_samples(node: SupervisedNode) -> Samples:
    """Read the metrics until none is left out: on a busy machine some take too long."""
    found: Samples = {}

    def is_complete() -> bool:
        found.update(samples(node))
        names = {name for name, _ in found}
        return names >= {"litefs_django_uptime_seconds", "litefs_django_clock_offset_seconds", "litefs_db_txid"}

    wait_until(is_complete, "all metrics are there", context=node.output)
    return found


def test_node(nodes: list[SupervisedNode]) -> None:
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


def test_all_processes_are_counted(nodes: list[SupervisedNode]) -> None:
    primary, replica = nodes
    before = samples(primary), samples(replica)
    for _ in range(10):
        fetch(replica, WRITE)
    for _ in range(5):  # either process responds
        after = samples(primary), samples(replica)

        def added(node: int, name: str, label: str, after: tuple[Samples, Samples] = after) -> float:
            return after[node][name, label] - before[node].get((name, label), 0)

        commits = added(0, "litefs_django_commit_duration_seconds_count", "default")
        assert commits >= 20
        assert added(0, "litefs_django_writer_lock_wait_seconds_count", "default") == commits
        # Each of the two processes runs the view once, and then remembers that it writes.
        assert added(1, "litefs_django_refused_writes_total", "default") in (1, 2)
        assert added(1, "litefs_django_forwarded_request_duration_seconds_count", "answered") == 10


def test_ended_process(nodes: list[SupervisedNode]) -> None:
    """Its counts remain, and its files are removed."""
    primary = nodes[0]
    fetch(primary, WRITE)
    before = samples(primary)
    worker = primary.application_process().children()[0]
    files = Path(primary.litefs["RUN_PATH"], "metrics")
    assert list(files.glob(f"*_{worker.pid}.db"))
    worker.terminate()
    wait_until(lambda: not worker.is_running(), "the worker has ended", context=primary.output)
    for _ in range(2):
        after = samples(primary)
        for name in ("commit_duration_seconds_count", "commit_duration_seconds_sum", "unknown_commits_total"):
            assert after[f"litefs_django_{name}", "default"] == before[f"litefs_django_{name}", "default"]
        assert not list(files.glob(f"*_{worker.pid}.db"))


def test_proxied_request(nodes: list[SupervisedNode]) -> None:
    with pytest.raises(HTTPError, match="403") as error:
        fetch(nodes[0], "/litefs/metrics", **{"X-Forwarded-For": "192.0.2.1"})
    with error.value as response:
        assert b"came through a proxy" in response.read()


def test_litefs_hangs(nodes: list[SupervisedNode]) -> None:
    replica = nodes[1]
    litefs = replica.litefs_process()
    suspend(litefs.pid)
    try:
        began = time.monotonic()
        found = samples(replica)
        elapsed = time.monotonic() - began
    finally:
        litefs.resume()
    assert found["litefs_django_up", ""] == 0
    assert found["litefs_django_free_disk_bytes", ""] > 0
    assert ("litefs_db_txid", "db.sqlite3") not in found
    check_duration(elapsed, below=4)


@pytest.mark.monitoring
def test_django_prometheus(nodes: list[SupervisedNode]) -> None:
    primary, _ = nodes
    before = samples(primary)
    fetch(primary, WRITE)
    after = samples(primary)
    for name in ("execute_total", "query_duration_seconds_count"):
        assert after[f"django_db_{name}", "default"] >= before.get((f"django_db_{name}", "default"), 0) + 3
    assert after["django_db_new_connections_total", "default"] > 0
    assert after["django_http_requests_before_middlewares_total", ""] > 0


@pytest.mark.monitoring
def test_promtool(nodes: list[SupervisedNode]) -> None:
    subprocess.run(["promtool", "check", "rules", ROOT / "docs/monitoring/alerts.yml"], check=True)
    subprocess.run(["promtool", "test", "rules", ROOT / "tests/monitoring/alerts.yml"], check=True)
    for node in nodes:
        page = fetch(node, "/litefs/metrics")
        checked = subprocess.run(
            ["promtool", "check", "metrics"], input=page, capture_output=True, text=True, check=False
        )
        # 3: style, which LiteFS's and django-prometheus's names do not follow.
        assert checked.returncode in (0, 3), checked.stderr
        assert "litefs_django_" not in checked.stderr
