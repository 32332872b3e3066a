"""The lease process beside a real LiteFS. No lease expires here."""

import json
import os
import signal
import subprocess
from base64 import b64decode
from contextlib import closing
from http.client import HTTPConnection
from ipaddress import ip_address
from pathlib import Path

import psutil
import pytest

from litefs_django.cluster.raft.raft_file import RaftFile
from litefs_django.conf.generate import LEASE_KEY
from litefs_django.ipc.node_file import boottime_ns
from litefs_django.system import unix_socket
from tests.support.cluster import Cluster
from tests.support.node import Node
from tests.support.plain import write
from tests.support.requirements import require

pytestmark = pytest.mark.slow


def call(node: Node, method: str, path: str, body: bytes | None = None) -> tuple[int, str]:
    """Send a request to the node's lease process, as LiteFS does. Return the status and the text."""
    with closing(HTTPConnection("lease")) as connection:
        connection.sock = unix_socket.connect(node.run_path / "lease", 30)
        connection.request(method, path, body)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()


def test_what_litefs_asks_is_answered_as_consul_does(cluster: Cluster) -> None:
    primary, other = cluster.primary, cluster.replica
    session = primary.lease_status()["local_lease"]["session"]
    status, text = call(other, "GET", f"/v1/kv/{LEASE_KEY}")
    (entry,) = json.loads(text)
    assert status == 200
    found = json.loads(b64decode(entry["Value"]))
    # An address of the relay. Each node has one for each other node.
    address = found.pop("advertise-url").removeprefix("http://")
    assert found == {"hostname": primary.name}
    assert ip_address(address.rpartition(":")[0]).is_loopback
    assert b64decode(json.loads(call(other, "GET", f"/v1/kv/{LEASE_KEY}/clusterid")[1])[0]["Value"]).startswith(b"LFSC")
    assert call(other, "PUT", f"/v1/kv/{LEASE_KEY}/clusterid", b"LFSC0000000000000000")[0] == 500

    mine = json.loads(call(other, "PUT", "/v1/session/create", b"{}")[1])["ID"]
    assert call(other, "PUT", f"/v1/kv/{LEASE_KEY}?acquire={mine}", b"{}") == (200, "false")
    assert call(other, "PUT", f"/v1/kv/{LEASE_KEY}?release={mine}") == (200, "false")
    assert call(other, "PUT", f"/v1/session/destroy/{mine}") == (200, "false")
    assert call(other, "PUT", f"/v1/session/renew/{mine}")[0] == 404
    assert call(primary, "PUT", f"/v1/session/renew/{mine}")[0] == 404
    assert call(primary, "PUT", f"/v1/session/renew/{session}")[0] == 200
    assert call(other, "PUT", f"/litefs_django/left?until={boottime_ns() + 30 * 10**9}") == (200, "false")
    for method, path in (("DELETE", f"/v1/kv/{LEASE_KEY}"), ("GET", "/v1/kv/more"), ("PUT", "/v1/catalog/register")):
        assert call(primary, method, path)[0] == 400
    assert cluster.primary is primary


@pytest.mark.exhaustive
def test_the_lease_process_runs_before_others(cluster: Cluster) -> None:
    refusal = subprocess.run(["nice", "-n", "-10", "true"], capture_output=True, text=True, check=True).stderr
    require(refusal.strip())
    pid, niceness = cluster.primary.processes("lease")[0].pid, max(os.nice(0) - 10, -20)
    assert {os.getpriority(os.PRIO_PROCESS, thread.id) for thread in psutil.Process(pid).threads()} == {niceness}
    if (group := Path(f"/proc/{pid}/autogroup")).exists():
        assert int(group.read_text().split()[-1]) == niceness


@pytest.mark.exhaustive
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_the_lease_is_returned_when_litefs_ends(cluster: Cluster, number: int) -> None:
    primary = cluster.primary
    before = primary.lease_status()
    primary.litefs_process().send_signal(number)
    cluster.wait_for(
        lambda: primary.lease_status().get("state", {}).get("grants", 0) > before["state"]["grants"], "the next grant"
    )
    assert boottime_ns() / 1e9 < before["local_lease"]["deadline"], "the lease has expired instead"
    write(cluster.wait_settled(), "INSERT INTO cluster_tag (name) VALUES ('after')")
    cluster.wait_equal()


def test_the_leader_hands_over_before_it_stops(cluster: Cluster) -> None:
    status = cluster.wait_for(lambda: found if (found := cluster.primary.lease_status())["leader"] else {}, "a leader")
    leader = cluster.node(status["leader"])
    (process,) = leader.processes("lease")
    with leader.paused("supervisor"):  # it would start the next process
        process.terminate()
        cluster.wait_for(lambda: process.status() == psutil.STATUS_ZOMBIE, "the process has ended")
        assert Path(f"/proc/{process.pid}/stat").read_text().split()[-1] == "0", "its exit status"
        assert RaftFile(leader.data / "raft").record.term > status["term"], "it has seen the next campaign"
    cluster.wait_for(lambda: len(leader.lease_status().get("reachable", ())) == 3, "it is back")


@pytest.mark.exhaustive
def test_a_lease_process_that_is_killed_costs_nothing(cluster: Cluster) -> None:
    """The next one replays old grants, and must not take the lease away from the node."""
    primary = cluster.replica
    cluster.promote(primary)
    before, deadline = primary.lease_status(), primary.lease_deadline()
    primary.kill("lease")
    cluster.wait_for(lambda: primary.lease_status().get("state", {}).get("grants"), "it has caught up")
    assert primary.lease_deadline() >= deadline > 0
    renewed = cluster.wait_for(lambda: primary.lease_status().get("local_lease", {}), "it has renewed")
    assert renewed["session"] == before["local_lease"]["session"]
    assert cluster.primary is primary
    assert primary.lease_status()["state"]["grants"] == before["state"]["grants"]
