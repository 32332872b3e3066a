"""Nodes in several regions (network.DISTANCES), priorities, and clusters of five."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Sequence
from typing import Any

import pytest

from litefs_django._litefs.peers.control import ask
from litefs_django._litefs.peers.tunnel_socket import socket_path
from litefs_django.forwarding.transport import MAX_IDLE
from tests.cluster.raft.cluster import RaftCluster
from tests.cluster.raft.conftest import MakeCluster
from tests.cluster.raft.test_members import run
from tests.cluster.raft.writers import PORT, Outcome, Write, now
from tests.cluster.run.nodes import DATABASE, SupervisedNode
from tests.machine import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.raft]

OWN_URL_REFUSED = f"""
add table ip test
add chain ip test input {{ type filter hook input priority 0; }}
add rule ip test input iif lo tcp dport {PORT} tcp flags syn reject with tcp reset
"""


def wait_for_roles(
    cluster: RaftCluster, primaries: Sequence[SupervisedNode], standbys: Sequence[SupervisedNode]
) -> None:
    """Wait until the primary is one of `primaries`, and it has all its standbys among `standbys`."""

    def have_roles() -> bool:
        names = set(cluster.primary.standby_names())
        is_complete = len(names) == (len(cluster.nodes) - 1) // 2
        return cluster.primary in primaries and is_complete and names <= {node.name for node in standbys}

    wait_until(have_roles, "the nodes have their roles", context=cluster.output)


def reasons(node: SupervisedNode) -> dict[str, Any]:
    status = json.loads(node.run_command("litefs_status", "--format=json").stdout)
    return {each["name"]: each["reason"] for each in status["nodes"]}


def failed_since(cluster: RaftCluster, began: float) -> list[Write]:
    return [
        write for write in cluster.all_writes() if write.began > began and write.outcome is not Outcome.ACKNOWLEDGED
    ]


@pytest.mark.parametrize("asgi", [False, pytest.param(True, marks=pytest.mark.exhaustive)])
def test_two_near_nodes_and_a_far_one(make_cluster: MakeCluster, asgi: bool) -> None:
    with make_cluster(regions="AAC", asgi=asgi, FORWARDING_TIMEOUT=20) as cluster:
        *near, far = cluster.nodes
        wait_for_roles(cluster, near, near)
        primary = cluster.primary
        (standby,) = (node for node in near if node is not primary)
        assert socket_path(far.run_path, primary.name).exists()
        assert not socket_path(standby.run_path, primary.name).exists()
        assert reasons(far) == {primary.name: "none_better", standby.name: "none_nearer", far.name: "farther"}
        assert f"{far.name} replica, 16" in primary.run_command("litefs_status").stdout

        # If the primary cannot reach its own URL, as behind NAT, the far node connects directly.
        began = now()
        subprocess.run([*primary.prefix, "nft", "-f", "-"], input=OWN_URL_REFUSED, text=True, check=True)
        writer, usual_pause = cluster.writers[far.name], cluster.writers[far.name].pause
        writer.pause = MAX_IDLE + 0.2  # so that each write needs a new connection
        for _ in range(3):
            cluster.wait_for_writes([far], now())
        writer.pause = usual_pause
        subprocess.run([*primary.prefix, "nft", "flush", "ruleset"], check=True)
        assert not [write for write in failed_since(cluster, began) if write.asked == far.name]

        # The far node stands in for the standby.
        standby.stop()
        wait_for_roles(cluster, [primary], [far])
        cluster.restart(standby)
        wait_for_roles(cluster, [primary], [standby])
        cluster.is_repaired()

        # The far node gives the role back, unless an admin has chosen it.
        began = now()
        ask(primary.run_path, "promote", timeout=30, node=far.name, automatic=True)
        cluster.wait_for_writes(cluster.nodes, now())
        assert reasons(far)[far.name] == "stands_in"
        wait_for_roles(cluster, near, near)
        assert far.found("writes are faster with")
        run(far, "litefs_promote")
        cluster.wait_for_writes(cluster.nodes, now())
        assert reasons(far)[far.name] == "chosen"
        assert not ask(far.run_path, "status", timeout=30)["hands_over_in"]
        assert not failed_since(cluster, began)
        print(cluster.finish())


def test_priorities(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    reader, usual, preferred = cluster.nodes
    reader.litefs["NODES"][reader.name]["PRIORITY"] = 0
    reader.litefs["NODES"][preferred.name]["PRIORITY"] = 2
    with cluster:
        wait_for_roles(cluster, [preferred], [usual])
        assert reasons(usual) == {reader.name: "only_reads", usual.name: "none_nearer", preferred.name: "high_priority"}
        assert '"PRIORITY" is 0' in usual.run_command("litefs_promote", reader.name).stdout
        cluster.fails_now()
        cluster.kill(preferred, "all")
        cluster.wait_for_writes([usual], now())
        cluster.restart(preferred)
        # Having lost the role, it waits for longer than a node that has not.
        waits = wait_until(lambda: ask(usual.run_path, "status", timeout=30)["hands_over_in"], "it is ready")
        assert waits[preferred.name] > 10
        began = now()
        wait_for_roles(cluster, [preferred], [usual])
        # A node that takes the role for its migrations does not give it back to one with the old code.
        ask(usual.run_path, "promote", timeout=30, node=usual.name, automatic=True, migrates=True)
        wait_for_roles(cluster, [usual], [preferred])
        assert reasons(usual)[usual.name] == "stands_in"
        wait_until(lambda: not ask(usual.run_path, "status", timeout=30)["hands_over_in"], "no node is due", timeout=9)
        assert cluster.primary is usual
        assert not failed_since(cluster, began)
        print(cluster.finish())


def test_five_nodes_lose_the_primary_and_a_standby(make_cluster: MakeCluster) -> None:
    with make_cluster(5, regions="AABBC") as cluster:
        wait_for_roles(cluster, cluster.nodes[:4], cluster.nodes[:4])
        wait_until(lambda: all(node.node_file.is_voting() for node in cluster.nodes), "all nodes vote")
        primary = cluster.primary
        first, second = map(cluster.node, primary.standby_names())
        cluster.fails_now()
        cluster.network.isolate(cluster.host(primary), cluster.host(first))
        for node in (primary, first):
            cluster.kill(node, "all")
        cluster.wait_for_writes([node for node in cluster.nodes if node not in (primary, first)], now())
        assert cluster.primary is second
        cluster.network.heal()
        cluster.restart(primary, first)
        print(cluster.finish())


def test_a_replica_is_ahead_of_the_standby(cluster: RaftCluster) -> None:
    """The standby fetches what it lacks, so that the replica need not copy the database."""
    wait_for_roles(cluster, cluster.nodes, cluster.nodes)
    primary, standby = cluster.primary, cluster.node(cluster.primary.standby_name())
    (replica,) = (node for node in cluster.replicas if node is not standby)
    snapshots = len(replica.found("snapshot received"))

    def is_ahead() -> bool:
        ahead, behind = (node.detector.position(DATABASE) for node in (replica, standby))
        return ahead is not None and behind is not None and ahead > behind

    cluster.fails_now()
    # The primary notices this only after 1.5 s.
    cluster.network.fail(cut=[(cluster.host(primary), cluster.host(standby))])
    cut = now()
    wait_until(lambda: now() > cut + 2 * cluster.writers[primary.name].pause and is_ahead(), "the replica is ahead")
    cluster.network.isolate(cluster.host(primary))
    cluster.kill(primary, "all")
    cluster.wait_for_writes([standby, replica], now())
    assert cluster.primary is standby
    assert standby.found(f"missing transaction(s) of {DATABASE} from {replica.name}")
    assert len(replica.found("snapshot received")) == snapshots
    cluster.network.heal()
    cluster.restart(primary)
    print(cluster.finish())
