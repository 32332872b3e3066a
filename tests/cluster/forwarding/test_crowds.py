"""A reload and a planned change fail no page that only reads, although no page is sent twice."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from litefs_django.ipc.unfinished_requests import Kind, has_running
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.readers import Readers
from tests.support.traffic import Traffic
from tests.support.variants import exhaustive

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("server", "rounds"),
    [("wsgi", 2), exhaustive("wsgi", 10), exhaustive("gunicorn", 10), exhaustive("asgi", 10)],
)
def test_reloads_and_promotions(start_cluster: MakeCluster, server: str, rounds: int) -> None:
    """The pages follow each other without a pause, so they go directly into connections that the servers close."""
    cluster = start_cluster(server=server, server_options=["--workers=2"], READS=[], LEASE_TTL=LONG_LEASE)
    with Readers(cluster.nodes, 4, (0, 0.002)) as readers, Traffic(cluster.nodes, pause=0.2) as traffic:
        for _ in range(rounds):
            primary = cluster.primary
            old = set(primary.processes("worker"))
            primary.application_process().send_signal(signal.SIGHUP)
            primary.wait_for(lambda old=old, primary=primary: not old & set(primary.processes("worker")), "it reloads")
            readers.wait_for_pages()
            cluster.promote(cluster.replica)
            readers.wait_for_pages()
    assert [page for page in readers.pages if page.status != 200] == []
    traffic.check(cluster)


@pytest.mark.parametrize("kind", ["iterator", exhaustive("autocommit"), exhaustive("atomic")])
def test_slow_pages_finish_on_the_former_primary(start_cluster: MakeCluster, kind: str) -> None:
    cluster = start_cluster(server="wsgi", READS=[], LEASE_TTL=LONG_LEASE)
    # A page in atomic() has the writer lock, so others would wait for it.
    nodes = [cluster.replica] if kind == "atomic" else cluster.nodes
    with Traffic(cluster.nodes, pause=0.2) as traffic, Readers(nodes, 1, (3, 4), [kind]) as readers:
        for _ in range(2):
            cluster.promote(cluster.replica)
            readers.wait_for_pages()
    assert [page for page in readers.pages if page.status != 200] == []
    traffic.check(cluster)


def test_a_change_waits_for_a_read_that_would_block_the_only_standby(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(server="wsgi", witnesses=1, READS=[], LEASE_TTL=LONG_LEASE)
    old = cluster.primary
    with Traffic(cluster.data_nodes, pause=0.2) as traffic, ThreadPoolExecutor() as threads:
        traffic.wait_for_writes()
        page = threads.submit(old.fetch, "GET", "/page/iterator/?seconds=6")
        old.wait_for(lambda: has_running(old.run_path, Kind.PAGE), "the page runs")
        cluster.promote(cluster.replica)
        assert (page.result().status, page.result().json.get("node")) == (200, old.name)
    traffic.check(cluster)
