"""Planned stops of nodes under litefs_run, with a real application server and visitors."""

import os
import shlex
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.support.applications import python
from tests.support.cluster import Cluster
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.pages import authors, held
from tests.support.traffic import Traffic
from tests.support.variants import uvicorn_is_exhaustive
from tests.support.visitor import Visitor

pytestmark = pytest.mark.slow

# After SIGTERM, the command runs until the file in its argument exists.
COMMAND = """
import pathlib, signal, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("ready", flush=True)
signal.sigwait([signal.SIGTERM])
print("got SIGTERM", flush=True)
while not pathlib.Path(sys.argv[1]).exists():
    time.sleep(0.01)
"""


@uvicorn_is_exhaustive
def test_visitors_of_other_nodes_get_no_errors(start_cluster: MakeCluster, server: str) -> None:
    """The other nodes forward writes to the primary while it stops."""
    # Not the shared site: after its restart, a node is not ready for a whole lease.
    site = start_cluster(server=server, LEASE_TTL=LONG_LEASE)
    steps = Visitor.tag, Visitor.write, Visitor.read, partial(Visitor.write, method="GET"), Visitor.read
    with Traffic(site.replicas * 4, *steps, pause=0.02, roaming=True) as traffic:
        assert site.primary.stop() == 0
        traffic.wait_for_writes()
    assert {visit.status for visit in traffic.visits} == {200}
    traffic.check(site)


def test_promote_between_two_commits_of_a_request(site: Cluster) -> None:
    """The page ends before the primary changes: it could neither continue nor run again."""
    primary = site.primary
    with ThreadPoolExecutor() as threads, held(primary, "GET", "/twice/") as reply:
        promotion = threads.submit(site.replica.run_command, "litefs_promote")
        primary.wait_for_line("waiting for pages to end")
    assert reply.result().status == 200
    assert promotion.result().returncode == 0
    assert authors(primary) == ["held", "held again"]


@pytest.mark.exhaustive
def test_health_checks_fail_before_the_server_stops(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """The node serves all requests while its health checks fail and the `--on-primary` commands end."""
    cluster = make_cluster(1, server="gunicorn", LEASE_TTL=LONG_LEASE, DRAIN_TIME=1)
    cluster.start("--on-primary", shlex.join(python(COMMAND, str(tmp_path / "end"))))
    node = cluster.primary
    node.wait_for_line("primary-1 | ready")
    began = time.monotonic()
    os.kill(node.pid, signal.SIGTERM)
    node.wait_for_line("primary-1 | got SIGTERM")
    for check, status in (("readiness", 503), ("primary", 503), ("liveness", 200)):
        reply = node.fetch("GET", f"/litefs/{check}")
        assert reply.status == status
        assert reply.json["reason"] == ("This node is stopping." if status == 503 else "")
    assert Visitor().tag(node).status == 200
    (tmp_path / "end").touch()
    assert node.wait() == 0
    assert time.monotonic() - began >= 1
    node.assert_nothing_left()
