"""A reload and a planned change fail no page that only reads, although no page is sent twice."""

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from litefs_django.ipc.unfinished_requests import Kind, has_running
from litefs_django.supervisor.primary_change.switchover import SwitchoverTimeouts
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.readers import Readers
from tests.support.traffic import Traffic
from tests.support.variants import exhaustive
from tests.support.visitor import Visitor

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("server", "rounds"), [("wsgi", 2), exhaustive("gunicorn", 2), exhaustive("asgi", 2)])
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


@pytest.mark.parametrize(
    ("kind", "witnesses"), [("iterator", 0), ("iterator", 1), exhaustive("autocommit", 0), exhaustive("atomic", 0)]
)
def test_a_read_outlasts_the_wait_for_pages(start_cluster: MakeCluster, kind: str, witnesses: int) -> None:
    """It finishes on the former primary. Beside a witness, the change waits for it: that node is the only standby."""
    cluster = start_cluster(server="wsgi", witnesses=witnesses, READS=[], LEASE_TTL=LONG_LEASE)
    old = cluster.primary
    for _ in range(2):  # a loop over fewer rows would have ended its read
        assert Visitor().tag(old).status == 200
    with ThreadPoolExecutor() as threads:
        page = threads.submit(old.fetch, "GET", f"/page/{kind}/?seconds={SwitchoverTimeouts().pages + 3}")
        old.wait_for(lambda: has_running(old.run_path, Kind.PAGE), "the page runs")
        cluster.promote(cluster.replica)
        assert Visitor().tag(cluster.primary).status == 200
        assert (page.result().status, page.result().json.get("node")) == (200, old.name)
