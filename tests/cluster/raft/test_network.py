"""Network faults: links that are cut, in one or both directions, slow or lossy."""

from __future__ import annotations

import socket
import subprocess
import sys
import time
from contextlib import suppress

import pytest

from litefs_django._litefs.peers.applications import set_tcp_options
from litefs_django._litefs.system.node_file import name_digest
from tests.cluster.raft.cluster import RaftCluster
from tests.cluster.raft.conftest import asynchronous
from tests.cluster.raft.network import Network
from tests.cluster.raft.visitors import Browser, Visit
from tests.cluster.raft.writers import Outcome, now
from tests.cluster.run.nodes import DATABASE
from tests.machine import wait_until
from tests.verdicts import check_duration

pytestmark = pytest.mark.cluster

LENGTH = 4  # of a fault, in TTLs


def wait(cluster: RaftCluster) -> None:
    """Let the fault last."""
    time.sleep(LENGTH * cluster.ttl)


@pytest.mark.usefixtures("requires_network")
def test_the_thread_returns_from_a_host() -> None:
    own = socket.if_nameindex()
    with Network(1) as network:
        network.enter(1)
        assert socket.if_nameindex() != own
    assert socket.if_nameindex() == own


@pytest.mark.usefixtures("requires_network")
@pytest.mark.slow
def test_a_lost_response_does_not_keep_its_thread() -> None:
    """The primary's kernel stops sending the response of a closed connection. Only a probe shows that it is gone."""
    with Network(2) as network:
        network.enter(2)
        with socket.create_server((network.address(2), 0)) as listener:
            network.enter(1)
            with socket.create_connection(listener.getsockname(), timeout=30) as replica:
                with listener.accept()[0] as primary:
                    set_tcp_options(replica)
                    set_tcp_options(primary)
                    network.fail(cut=[(2, 1)])
                    primary.sendall(b"response")
                time.sleep(10.5)  # the length of the fault
                network.heal()
                healed = now()
                with suppress(ConnectionResetError):
                    replica.recv(100)
                check_duration(now() - healed, below=3.5)


@pytest.mark.parametrize(
    ("cluster", "may_lose"),
    [({}, False), pytest.param({"SYNCHRONOUS_MODE": False}, True, marks=pytest.mark.raft)],
    indirect=["cluster"],
    ids=["synchronous", "asynchronous"],
)
@pytest.mark.ci_variants("synchronous")  # test_former_primary_with_another_history is asynchronous
def test_isolated_primary(cluster: RaftCluster, may_lose: bool) -> None:
    """Another node takes over. Without SYNCHRONOUS_MODE, writes are lost until the lease has expired."""
    primary, replicas = cluster.primary, cluster.replicas
    failed = cluster.fails_now()
    cluster.network.isolate(cluster.host(primary))
    cluster.wait_for_writes(replicas, failed)
    wait(cluster)
    cluster.network.heal()
    print(cluster.finish(may_lose=may_lose))


# LiteFS cannot replace the database then.
READER = """
import sqlite3, sys, time
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.execute("BEGIN")
connection.execute("SELECT count(*) FROM cluster_tag").fetchall()
print("reading", flush=True)
time.sleep(1000)
"""


@pytest.mark.raft
@asynchronous
def test_former_primary_with_another_history(cluster: RaftCluster) -> None:
    """It has as many transactions as the new primary, but not the browser's write, so it forwards the request."""
    primary, (replica, _) = cluster.primary, cluster.replicas
    for writer in cluster.writers.values():
        writer.stop()
    browser, other = Browser(cluster.connect, "anna"), Browser(cluster.connect, "bob")
    cluster.network.isolate(cluster.host(primary))
    assert [other.write(primary.name).by for _ in range(10)] == [primary.name] * 10

    def write() -> Visit | None:
        visit = browser.write(replica.name)
        return visit if visit.outcome is Outcome.ACKNOWLEDGED else None

    written = wait_until(write, "there is a new primary")
    assert written is not None
    reader = primary.popen([sys.executable, "-c", READER, str(primary.mount / DATABASE)], stdout=subprocess.PIPE)
    try:
        assert reader.stdout is not None
        assert reader.stdout.readline() == "reading\n"
        cluster.network.heal()
        holders = {name_digest(node.name) for node in cluster.replicas}
        wait_until(lambda: primary.node_file.holder() in holders, "the node knows the new primary")
        read = browser.read(primary.name)
        assert read.value == written.value, read
        assert read.by != primary.name
    finally:
        reader.kill()
        reader.communicate()
    wait_until(lambda: browser.read(primary.name).by == primary.name, "the node has the new history")
    assert browser.read(primary.name).value == written.value


@pytest.mark.raft
@pytest.mark.exhaustive
def test_isolated_replica(cluster: RaftCluster) -> None:
    primary, (replica, other) = cluster.primary, cluster.replicas
    failed = cluster.fails_now()
    cluster.network.isolate(cluster.host(replica))
    cluster.wait_for_writes([primary, other], failed)
    replica.wait_for_line("Cut a stream from", timeout=5)
    wait(cluster)
    cluster.wait_for_writes([primary, other], now())
    cluster.network.heal()
    print(cluster.finish())


@pytest.mark.raft
@pytest.mark.parametrize("direction", ["sending", "receiving"])
@pytest.mark.parametrize("role", ["primary", "replica"])
@pytest.mark.ci_variants("primary-sending")
def test_node_cut_off_in_one_direction(cluster: RaftCluster, role: str, direction: str) -> None:
    node = cluster.primary if role == "primary" else cluster.replicas[0]
    others = [other for other in cluster.nodes if other is not node]
    this, rest = [cluster.host(node)], [cluster.host(other) for other in others]
    cut = cluster.network.directions(this, rest) if direction == "sending" else cluster.network.directions(rest, this)
    failed = cluster.fails_now()
    cluster.network.fail(cut=cut)
    wait(cluster)
    cluster.wait_for_writes(others, failed + cluster.ttl)
    cluster.network.heal()
    print(cluster.finish())


@pytest.mark.raft
def test_two_nodes_cut_off_from_each_other(cluster: RaftCluster) -> None:
    """The primary and a replica. The third node reaches both."""
    primary, (replica, other) = cluster.primary, cluster.replicas
    pair = [cluster.host(primary), cluster.host(replica)]
    failed = cluster.fails_now()
    cluster.network.fail(cut=cluster.network.directions(pair, pair))
    wait(cluster)
    cluster.wait_for_writes([other], failed + cluster.ttl)
    cluster.network.heal()
    print(cluster.finish())


@pytest.mark.raft
def test_all_nodes_isolated(cluster: RaftCluster) -> None:
    """Without a majority no write is acknowledged after the lease has expired."""
    failed = cluster.fails_now()
    cluster.network.isolate(*cluster.network.hosts)
    wait(cluster)
    healed = now()
    cluster.network.heal()
    print(cluster.finish())
    late = [write for write in cluster.acknowledged() if failed + cluster.ttl < write.began and write.ended < healed]
    assert not late, late


@pytest.mark.raft
@pytest.mark.parametrize(("delay", "loss"), [(0.1, 0.0), (0.0, 0.2)], ids=["slow", "lossy"])
@pytest.mark.exhaustive  # test_slow_and_lossy_links has both
def test_slow_or_lossy_links(cluster: RaftCluster, delay: float, loss: float) -> None:
    """Writes continue, or resume during the fault, with a round trip of 200 ms or a fifth of all packets lost."""
    cluster.fails_now()
    cluster.network.fail(delay=delay, loss=loss)
    wait(cluster)
    cluster.wait_for_writes([cluster.primary], now())
    cluster.network.heal()
    print(cluster.finish())


@pytest.mark.raft
def test_slow_and_lossy_links(cluster: RaftCluster) -> None:
    """More than Raft's timeouts tolerate: no node stays the primary for long until the links are repaired."""
    cluster.fails_now()
    cluster.network.fail(delay=0.1, loss=0.2)
    wait(cluster)
    cluster.network.heal()
    print(cluster.finish())


@pytest.mark.raft
def test_power_failure(cluster: RaftCluster) -> None:
    """All of the primary's processes and its links disappear at once, and the node starts again later."""
    primary, replicas = cluster.primary, cluster.replicas
    failed = cluster.fails_now()
    cluster.network.isolate(cluster.host(primary))
    cluster.kill(primary, "all")
    cluster.wait_for_writes(replicas, failed)
    cluster.network.heal()
    cluster.restart(primary)
    print(cluster.finish())
