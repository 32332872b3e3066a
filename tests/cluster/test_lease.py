"""Failover of real LiteFS with Raft leases."""

from __future__ import annotations

import json
import os
import signal
import sqlite3
import subprocess
import time
from base64 import b64decode
from collections.abc import Iterator
from contextlib import closing
from ipaddress import ip_address
from pathlib import Path

import psutil
import pytest

from litefs_django._litefs.raft.raft_file import RaftFile
from tests.cluster.leases import KEY, LeaseCluster, stopped
from tests.cluster.nodes import LiteFSNode
from tests.machine import wait_until
from tests.requirements import require
from tests.verdicts import check_duration

pytestmark = pytest.mark.cluster

TTL = 3.0


@pytest.fixture
def cluster(tmp_path: Path, litefs_binary: Path) -> Iterator[LeaseCluster]:
    with LeaseCluster(3, tmp_path, litefs_binary, TTL) as cluster:
        yield cluster


def write(node: LiteFSNode) -> None:
    with closing(sqlite3.connect(node.database(), isolation_level=None)) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS t (x)")
        connection.execute("INSERT INTO t VALUES (1)")


def others(cluster: LeaseCluster, node: LiteFSNode) -> list[LiteFSNode]:
    return [other for other in cluster.nodes if other is not node]


@pytest.mark.slow
def test_one_node_is_elected_and_stays(cluster: LeaseCluster) -> None:
    primary = cluster.primary
    write(primary)
    cluster.wait_equal()
    local_lease = cluster.lease(primary).status()["local_lease"]
    wait_until(
        lambda: cluster.lease(primary).status()["local_lease"]["deadline"] > local_lease["deadline"] + TTL, "it renews"
    )
    assert cluster.primary is primary
    assert {lease.status()["state"]["lease"]["node"] for lease in cluster.leases.values()} == {primary.name}
    assert {lease.status()["state"]["grants"] for lease in cluster.leases.values()} == {1}


def test_killed_litefs_is_replaced_at_once(cluster: LeaseCluster) -> None:
    primary = cluster.primary
    write(primary)
    cluster.wait_equal()
    killed = time.monotonic()
    cluster.lose(primary)
    new = cluster.wait_primary(others(cluster, primary))
    check_duration(time.monotonic() - killed, below=TTL)  # it does not wait for the lease to expire
    write(new)
    primary.start()
    cluster.wait_settled()
    cluster.wait_equal()
    assert cluster.primary is new


@pytest.mark.slow
def test_a_lost_node_is_replaced_when_its_lease_has_expired(cluster: LeaseCluster) -> None:
    primary = cluster.primary
    write(primary)
    cluster.wait_equal()
    lease = cluster.lease(primary)
    deadline = lease.status()["local_lease"]["deadline"]
    lease.kill()
    primary.kill()
    new = cluster.wait_primary(others(cluster, primary))
    assert time.clock_gettime(time.CLOCK_BOOTTIME) > deadline, "it could still have acted"
    write(new)
    lease.start()
    primary.start()
    cluster.wait_settled()
    cluster.wait_equal()


def test_a_clean_stop_gives_the_lease_back(cluster: LeaseCluster) -> None:
    primary = cluster.primary
    stopped_at = time.monotonic()
    assert primary.stop() == 0
    cluster.wait_primary(others(cluster, primary))
    check_duration(time.monotonic() - stopped_at, below=TTL)


@pytest.mark.slow
def test_the_primary_changes_twice_within_one_session(cluster: LeaseCluster) -> None:
    first, second = cluster.primary, cluster.replicas[0]
    write(first)
    cluster.wait_equal()
    session = cluster.lease(first).status()["local_lease"]["session"]
    for number, node in enumerate((second, first), start=2):
        cluster.hand_off(node)
        cluster.wait_settled()
        lease = cluster.lease(node)
        assert lease.status()["state"]["lease"]["grant"] == number
        deadline = lease.status()["local_lease"]["deadline"]
        wait_until(lambda lease=lease, last=deadline: lease.status()["local_lease"]["deadline"] > last, "it renews")  # type: ignore[misc]
        assert lease.status()["local_lease"]["session"] == session
        write(node)
        cluster.wait_equal()


@pytest.mark.slow
def test_a_lease_process_that_is_killed_costs_nothing(tmp_path: Path, litefs_binary: Path) -> None:
    """The next one must start within the TTL, which is long here: on a busy machine Python takes seconds.

    It replays old grants, and must not take the lease away from the node.
    """
    with LeaseCluster(3, tmp_path, litefs_binary, 20.0) as cluster:
        primary = cluster.replicas[0]
        cluster.hand_off(primary)
        cluster.wait_settled()
        lease = cluster.lease(primary)
        session = lease.status()["local_lease"]["session"]
        deadline = lease.node_file.deadline
        lease.kill()
        lease.start()
        wait_until(lambda: lease.status()["state"]["grants"], "it has caught up", context=cluster.logs)
        assert lease.node_file.deadline >= deadline > 0
        wait_until(lambda: lease.status()["local_lease"], "it has renewed", context=cluster.logs)
        assert lease.status()["local_lease"]["session"] == session
        assert cluster.primary is primary
        assert lease.status()["state"]["grants"] == 2


def test_without_a_majority_the_primary_leaves_before_its_deadline(cluster: LeaseCluster) -> None:
    primary = cluster.primary
    write(primary)
    cluster.wait_equal()
    lease = cluster.lease(primary)
    for node in others(cluster, primary):
        cluster.lease(node).send(signal.SIGSTOP)
    deadline = lease.status()["local_lease"]["deadline"]
    wait_until(lambda: not primary.is_primary(), "it is not primary", context=cluster.logs)
    left = time.clock_gettime(time.CLOCK_BOOTTIME)
    # One renewal may have been committed at the same time.
    assert left < deadline + TTL / 2
    assert "Lost the lease" in lease.log.read_text()
    for node in others(cluster, primary):
        cluster.lease(node).send(signal.SIGCONT)
    write(cluster.wait_primary(cluster.nodes))
    cluster.wait_settled()
    cluster.wait_equal()


@pytest.mark.slow
def test_a_node_whose_lease_process_hangs_is_replaced(cluster: LeaseCluster) -> None:
    """Its supervisor must kill LiteFS, which waits for its lease service forever."""
    primary = cluster.primary
    write(primary)
    cluster.wait_equal()
    deadline = cluster.lease(primary).status()["local_lease"]["deadline"]
    with stopped(cluster.lease(primary)):
        primary.kill()
        new = cluster.wait_primary(others(cluster, primary))
        assert time.clock_gettime(time.CLOCK_BOOTTIME) > deadline
    primary.start()
    cluster.wait_settled()
    assert cluster.primary is new


def test_the_most_advanced_node_wins(cluster: LeaseCluster) -> None:
    primary = cluster.primary
    ahead, behind = cluster.replicas
    write(primary)
    cluster.wait_equal()
    behind.kill()
    write(primary)
    wait_until(lambda: ahead.position() == primary.position(), "one replica has it")
    primary.kill()
    # It restarts with its old data while the primary is down.
    behind.start()
    assert cluster.lease(primary).left()[0] == 200
    assert cluster.wait_primary([ahead, behind]) is ahead


def test_what_litefs_asks_is_answered_as_consul_does(cluster: LeaseCluster) -> None:
    primary = cluster.primary
    lease, other = cluster.lease(primary), cluster.lease(cluster.replicas[0])
    session = lease.status()["local_lease"]["session"]
    status, text = other.call("GET", f"/v1/kv/{KEY}")
    (entry,) = json.loads(text)
    assert status == 200
    found = json.loads(b64decode(entry["Value"]))
    # An address of the relay. Each node has one for each other node.
    address = found.pop("advertise-url").removeprefix("http://")
    assert found == {"hostname": primary.name}
    assert ip_address(address.rpartition(":")[0]).is_loopback
    assert b64decode(json.loads(other.call("GET", f"/v1/kv/{KEY}/clusterid")[1])[0]["Value"]).startswith(b"LFSC")
    assert other.call("PUT", f"/v1/kv/{KEY}/clusterid", b"LFSC0000000000000000")[0] == 500

    mine = json.loads(other.call("PUT", "/v1/session/create", b"{}")[1])["ID"]
    assert other.call("PUT", f"/v1/kv/{KEY}?acquire={mine}", b"{}") == (200, "false")
    assert other.call("PUT", f"/v1/kv/{KEY}?release={mine}") == (200, "false")
    assert other.call("PUT", f"/v1/session/destroy/{mine}") == (200, "false")
    assert other.call("PUT", f"/v1/session/renew/{mine}")[0] == 404
    assert lease.call("PUT", f"/v1/session/renew/{mine}")[0] == 404
    assert lease.call("PUT", f"/v1/session/renew/{session}")[0] == 200
    assert other.left() == (200, "false")
    for method, path in (("DELETE", f"/v1/kv/{KEY}"), ("GET", "/v1/kv/more"), ("PUT", "/v1/catalog/register")):
        assert lease.call(method, path)[0] == 400
    assert cluster.primary is primary


def test_the_leader_hands_over_before_it_stops(cluster: LeaseCluster) -> None:
    status = cluster.lease(cluster.primary).status()
    leader = cluster.leases[status["leader"]]
    assert leader.stop() == 0
    assert RaftFile(leader.description.directory).record.term > status["term"], "it has seen the next campaign"


def test_the_lease_process_runs_before_others(cluster: LeaseCluster) -> None:
    refusal = subprocess.run(["nice", "-n", "-10", "true"], capture_output=True, text=True, check=True).stderr
    require(refusal.strip())
    pid, niceness = cluster.lease(cluster.primary).pid, max(os.nice(0) - 10, -20)
    assert {os.getpriority(os.PRIO_PROCESS, thread.id) for thread in psutil.Process(pid).threads()} == {niceness}
    if (group := Path(f"/proc/{pid}/autogroup")).exists():
        assert int(group.read_text().split()[-1]) == niceness


def test_a_lease_process_ends_after_sigterm(cluster: LeaseCluster) -> None:
    lease = cluster.lease(cluster.replicas[0])
    assert lease.stop() == 0
    lease.start()
    wait_until(lambda: len(lease.status()["reachable"]) == 3, "it is back", context=cluster.logs)
