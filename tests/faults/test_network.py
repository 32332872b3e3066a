"""The simulated network, and faults of it that table.py does not have."""

import socket
import time
from contextlib import suppress

import pytest

from litefs_django.cluster.peers.applications import set_tcp_options
from tests.faults.actions import firewall, on_input
from tests.support.fixtures import MakeCluster
from tests.support.network import Network, network_problem
from tests.support.requirements import require
from tests.support.traffic import Traffic
from tests.support.verdicts import check_duration
from tests.support.visitor import now


def test_the_thread_returns_from_a_host() -> None:
    own = socket.if_nameindex()
    require(network_problem())
    with Network(1) as network:
        network.enter(1)
        assert socket.if_nameindex() != own
    assert socket.if_nameindex() == own


def test_a_lost_response_does_not_keep_its_thread() -> None:
    """The primary's kernel stops sending the response of a closed connection. Only a probe shows that it is gone."""
    require(network_problem())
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


@pytest.mark.exhaustive
def test_short_interruption(start_cluster: MakeCluster) -> None:
    """The role has to be confirmed when all connections are lost. Writes wait for that, and none fails."""
    cluster = start_cluster(network=True, server="gunicorn", LEASE_TTL=10)
    primary = cluster.primary
    with Traffic(cluster.nodes) as traffic, traffic.disturbed():
        cluster.network.isolate(cluster.host(primary))
        primary.wait_for(lambda: primary.is_up() and not primary.node_file.is_confirmed(), "commits are blocked")
        cluster.network.heal()
    traffic.check(cluster)
    assert cluster.primary is primary
    assert {write.status for write in traffic.visits if write.asked == primary.name} == {200}


@pytest.mark.exhaustive
def test_a_node_without_a_primary_leaves_visitors_to_the_others(start_cluster: MakeCluster) -> None:
    """Only the relays cannot reach each other, so the node sees that the other servers have a primary."""
    cluster = start_cluster(server="gunicorn", network=True, MAX_LAG=5)
    replica = cluster.replica

    def serving() -> int:
        return replica.fetch("GET", "/litefs/serving").status

    with firewall(replica, on_input("tcp dport 20204 drop; tcp sport 20204 drop")):
        replica.wait_for(lambda: serving() == 503, "it leaves the visitors to the others")
        for node in cluster.others(replica):
            node.kill_remaining()
        replica.wait_for(lambda: serving() == 200, "it serves, because no node has a primary")
