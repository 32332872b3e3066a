"""Which node leads Raft, and when an election begins, on a simulated network."""

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from litefs_django.cluster.raft.links.connections import Message
from tests.unit.cluster.raft.simulation import SimulatedCluster

NAMES = ("web1", "web2", "web3")


@pytest.fixture(params=range(3))
def cluster(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[SimulatedCluster]:
    cluster = SimulatedCluster(3, NAMES, tmp_path, Random(request.param), monkeypatch)
    yield cluster
    cluster.kill_all()


def followers(cluster: SimulatedCluster) -> list[str]:
    return [name for name in NAMES if name != cluster.leader()]


def test_the_primary_becomes_the_leader(cluster: SimulatedCluster) -> None:
    primary, other = followers(cluster)
    cluster.use_lease(primary)
    cluster.run_until(lambda: cluster.leader() == primary, timeout=1.5)
    cluster.run_until(lambda: cluster.nodes[other].raft_leader == primary, timeout=0.5)


def test_a_renewal_needs_two_messages_to_each_follower(cluster: SimulatedCluster) -> None:
    leader = cluster.leader()
    follower = followers(cluster)[0]
    cluster.use_lease(leader)
    cluster.run_for(0.5)
    cluster.nodes[leader]._raft.send_heartbeat_soon()
    cluster.run_for(0.1)
    sizes = []

    def count(sender: str, receiver: str, message: Message) -> bool:
        if message["type"] == "append_entries" and receiver == follower:
            sizes.append(len(message["entries"]))
        return False

    cluster.run_until(lambda: not cluster._links[leader, follower])
    cluster.loses = count
    cluster.use_lease(leader)
    cluster.run_until(lambda: sum(sizes) == 2)
    assert sizes[:2] == [1, 1], "no message only announces the commit"
    assert cluster.nodes[follower].state == cluster.nodes[leader].state


def test_no_optional_election_needs_the_leader(cluster: SimulatedCluster) -> None:
    primary, other = followers(cluster)
    cluster.kill(other)
    cluster.run_until(lambda: other not in cluster.nodes[primary].peers)
    cluster.run_until(lambda: not cluster.nodes[primary]._raft.has_unapplied_entries())
    assert not cluster.nodes[primary].placement.lead(is_optional=True)
    assert cluster.nodes[primary].placement.lead(is_optional=False)


def test_a_node_that_is_cut_off_from_the_primary_causes_no_election(cluster: SimulatedCluster) -> None:
    leader = cluster.leader()
    term = cluster.nodes[leader].term
    cluster.run_for(0.5, lambda: cluster.use_lease(leader))
    cluster.connect(leader, followers(cluster)[0], is_possible=False)
    cluster.run_for(10, lambda: cluster.use_lease(leader))
    assert {node.term for node in cluster.nodes.values()} == {term}


def test_a_node_that_is_cut_off_from_the_leader_gets_the_free_lease(cluster: SimulatedCluster) -> None:
    candidate = followers(cluster)[0]
    cluster.connect(cluster.leader(), candidate, is_possible=False)

    def has_lease() -> bool:
        cluster.use_lease(candidate)
        return cluster.nodes[candidate].holder == candidate

    cluster.run_until(has_lease, timeout=10)


def test_a_short_silence_of_the_leader_causes_no_election(cluster: SimulatedCluster) -> None:
    leader = cluster.leader()
    term = cluster.nodes[leader].term
    for _ in range(10):
        cluster.loses = lambda sender, receiver, message: sender == leader
        cluster.run_for(0.5, cluster.nodes[leader]._raft.send_heartbeat_soon)
        cluster.loses = lambda sender, receiver, message: False
        cluster.run_for(1, cluster.nodes[leader]._raft.send_heartbeat_soon)
    assert {node.term for node in cluster.nodes.values()} == {term}


def test_an_election_begins_before_the_shortest_lease_expires(cluster: SimulatedCluster) -> None:
    others = followers(cluster)
    term = cluster.nodes[others[0]].term
    cluster.split(others)
    cluster.run_until(lambda: any(cluster.nodes[name].term > term for name in others), timeout=1.5)
    cluster.run_until(lambda: cluster.leader(others))
