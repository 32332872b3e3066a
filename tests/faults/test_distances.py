"""Nodes in several regions (network.DISTANCES), priorities, and clusters of five."""

from collections.abc import Sequence
from typing import Any

import pytest

from litefs_django.cluster.peers.control import ask
from litefs_django.cluster.peers.tunnel_socket import socket_path
from litefs_django.forwarding.wire.http_client import MAX_IDLE
from tests.faults.actions import firewall, on_input, without_power
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.node import Node
from tests.support.traffic import Traffic

PAUSE = 0.3  # seconds between two writes; the tests wait for half a minute


def start_in_regions(make_cluster: MakeCluster, regions: str, server: str = "gunicorn") -> Cluster:
    cluster = make_cluster(len(regions), network=True, server=server)
    cluster.network.spread(regions)
    cluster.start()
    return cluster


def wait_for_roles(cluster: Cluster, primaries: Sequence[Node], standbys: Sequence[Node]) -> list[Node]:
    """Wait until the primary is one of `primaries`, and it has all its standbys among `standbys`. Return them all."""

    def with_roles() -> list[Node]:
        primary = cluster.primary
        found = [cluster.node(name) for name in primary.standby_names()]
        is_complete = len(found) == (len(cluster.nodes) - 1) // 2 and primary not in found
        return [primary, *found] if primary in primaries and is_complete and set(found) <= set(standbys) else []

    return cluster.wait_for(with_roles, "the nodes have their roles")


def reasons(node: Node) -> dict[str, Any]:
    return {each["name"]: each["reason"] for each in node.report()["nodes"]}


def check_tunnel(cluster: Cluster, primary: Node, standby: Node, far: Node) -> None:
    """Only the far node forwards through a tunnel."""
    far.wait_for(socket_path(far.run_path, primary.name).exists, "it has a tunnel to the primary")
    assert not socket_path(standby.run_path, primary.name).exists()
    # If the primary cannot reach its own URL, as behind NAT, the far node connects directly.
    own_url_refused = on_input(f"iif lo tcp dport {primary.port} tcp flags syn reject with tcp reset")
    # With this pause, each write needs a new connection.
    with Traffic([far], pause=MAX_IDLE + 0.2) as traffic, firewall(primary, own_url_refused):
        for _ in range(3):
            traffic.wait_for_writes()
    traffic.check(cluster)


@pytest.mark.exhaustive
def test_the_tunnel_under_asgi(make_cluster: MakeCluster) -> None:
    cluster = start_in_regions(make_cluster, "AAC", "uvicorn")
    *near, far = cluster.nodes
    primary, standby = wait_for_roles(cluster, near, near)
    check_tunnel(cluster, primary, standby, far)


@pytest.mark.exhaustive
def test_two_near_nodes_and_a_far_one(make_cluster: MakeCluster) -> None:
    cluster = start_in_regions(make_cluster, "AAC")
    *near, far = cluster.nodes
    primary, standby = wait_for_roles(cluster, near, near)
    check_tunnel(cluster, primary, standby, far)
    assert reasons(far) == {primary.name: "none_better", standby.name: "none_nearer", far.name: "farther"}
    assert f"{far.name} replica, 16" in primary.run_command("litefs_status").stdout

    with Traffic(cluster.nodes, pause=PAUSE) as traffic:
        # The far node stands in for the standby.
        with traffic.disturbed():
            standby.stop()
            wait_for_roles(cluster, [primary], [far])
            standby.start()
            wait_for_roles(cluster, [primary], [standby])

        # The far node gives the role back, unless an admin has chosen it.
        ask(primary.run_path, "promote", timeout=30, node=far.name, automatic=True)
        traffic.wait_for_writes()
        assert reasons(far)[far.name] == "stands_in"
        wait_for_roles(cluster, near, near)
        assert far.found("writes are faster with")
        far.succeed("litefs_promote")
        traffic.wait_for_writes()
        assert reasons(far)[far.name] == "chosen"
        assert not far.status()["hands_over_in"]
    traffic.check(cluster)


@pytest.mark.exhaustive
def test_priorities(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(server="gunicorn")
    reader, usual, preferred = cluster.nodes
    reader.member["PRIORITY"], preferred.member["PRIORITY"] = 0, 2
    cluster.start()
    wait_for_roles(cluster, [preferred], [usual])
    assert reasons(usual) == {reader.name: "only_reads", usual.name: "none_nearer", preferred.name: "high_priority"}
    assert '"PRIORITY" is 0' in usual.run_command("litefs_promote", reader.name).stdout
    with Traffic(cluster.nodes, pause=PAUSE) as traffic:
        with traffic.disturbed():
            preferred.kill_remaining()
            traffic.wait_for_writes([usual])
            preferred.start()
            # Having lost the role, it waits for longer than a node that has not.
            assert usual.wait_for(lambda: usual.status()["hands_over_in"], "it is ready")[preferred.name] > 10
        wait_for_roles(cluster, [preferred], [usual])
        # A node that takes the role for its migrations does not give it back to one with the old code.
        ask(usual.run_path, "promote", timeout=30, node=usual.name, automatic=True, migrates=True)
        wait_for_roles(cluster, [usual], [preferred])
        assert reasons(usual)[usual.name] == "stands_in"
        usual.wait_for(lambda: not usual.status()["hands_over_in"], "no node is due", timeout=9)
        assert cluster.primary is usual
    traffic.check(cluster)


def test_five_nodes_lose_the_primary_and_a_standby(make_cluster: MakeCluster) -> None:
    cluster = start_in_regions(make_cluster, "AABBC")
    cluster.wait_voting()
    with Traffic(cluster.nodes, pause=PAUSE) as traffic, traffic.disturbed():
        primary, first, second = wait_for_roles(cluster, cluster.nodes[:4], cluster.nodes[:4])
        with without_power(cluster, primary, first):
            assert traffic.wait_for_writes(cluster.others(primary, first)).by == second.name
        cluster.start()
    traffic.check(cluster)
