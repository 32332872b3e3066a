"""A fixed primary as the only member of a simulated cluster."""

from pathlib import Path
from random import Random

import pytest

from litefs_django.cluster.raft.links.connections import Message
from litefs_django.cluster.raft.links.hello import VERSION
from litefs_django.cluster.raft.raft_file import RaftFile
from litefs_django.cluster.raft.rules.member_list import NO_MEMBERS, MemberList
from litefs_django.cluster.raft.rules.state import SetClusterId
from litefs_django.cluster.raft.rules.timing import BOOTSTRAP_DELAY
from litefs_django.system.errors import UPGRADE_HINT
from tests.unit.cluster.raft.members import TTL
from tests.unit.cluster.raft.simulation import CLUSTER_ID, SimulatedCluster

NAMES = ("web1", "web2", "web3")


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SimulatedCluster:
    return SimulatedCluster(3, (), tmp_path, Random(1), monkeypatch)


def start(cluster: SimulatedCluster, *names: str, primary: str | None = "web1") -> None:
    for name in names:
        cluster.start(name, fixed_primary=primary)


def grant_lease(cluster: SimulatedCluster, name: str = "web1") -> None:
    """Return once all running nodes know that this one has the lease."""
    node = cluster.nodes[name]
    cluster.run_until(lambda: cluster.leader())
    node.propose(SetClusterId(cluster_id=CLUSTER_ID), lambda result: None)
    cluster.run_until(lambda: node.state.cluster_id)
    cluster.run_for(TTL, lambda: cluster.use_lease(name))
    assert {each.holder for each in cluster.nodes.values()} == {name}


def test_it_keeps_the_lease_without_its_replicas(cluster: SimulatedCluster) -> None:
    start(cluster, *NAMES)
    grant_lease(cluster)
    cluster.kill("web2")
    cluster.kill("web3")
    cluster.run_for(3 * TTL, cluster.use_leases)
    web1 = cluster.nodes["web1"]
    assert (web1.holder, web1.state.grants) == ("web1", 1)


def test_its_replicas_elect_nobody(cluster: SimulatedCluster) -> None:
    start(cluster, *NAMES)
    grant_lease(cluster)
    cluster.kill("web1")
    cluster.run_for(BOOTSTRAP_DELAY + 3 * TTL, cluster.use_leases)
    assert not cluster.leader()
    assert [(node.status().votes, node.state.grants) for node in cluster.nodes.values()] == [(False, 1)] * 2


def test_it_waits_a_moment_for_an_absent_replica(cluster: SimulatedCluster) -> None:
    start(cluster, "web1", "web2")
    cluster.run_for(BOOTSTRAP_DELAY - 0.1)
    assert not cluster.leader()
    assert "waits for its replicas" in cluster.nodes["web1"].status().vote_status
    cluster.run_until(lambda: cluster.leader() == "web1", timeout=1)


def test_it_leads_as_soon_as_all_replicas_have_said_hello(cluster: SimulatedCluster) -> None:
    start(cluster, *NAMES)
    cluster.run_until(lambda: cluster.leader() == "web1", timeout=BOOTSTRAP_DELAY / 3)
    assert cluster.nodes["web1"].peers.keys() == {"web2", "web3"}


def test_a_change_to_raft_makes_all_nodes_members(cluster: SimulatedCluster, tmp_path: Path) -> None:
    start(cluster, *NAMES)
    grant_lease(cluster)
    assert {node.member_list.names for node in cluster.nodes.values()} == {("web1",)}
    cluster.kill_all()
    assert {RaftFile(tmp_path / name).record.member_list for name in NAMES} == {NO_MEMBERS}
    start(cluster, *NAMES, primary=None)
    cluster.run_until(lambda: all(node.status().votes for node in cluster.nodes.values()))
    assert {node.member_list.names for node in cluster.nodes.values()} == {NAMES}
    grant_lease(cluster, "web2")


@pytest.mark.parametrize("before", [None, "web1"], ids=["raft", "another one"])
def test_a_change_to_a_fixed_primary(cluster: SimulatedCluster, before: str | None) -> None:
    start(cluster, *NAMES, primary=before)
    grant_lease(cluster)
    cluster.kill_all()
    start(cluster, *NAMES, primary="web2")
    grant_lease(cluster, "web2")
    assert {node.member_list.names for node in cluster.nodes.values()} == {("web2",)}


@pytest.mark.parametrize(("other", "shown"), [("web2", "'web2'"), (None, "not set")])
def test_a_node_with_another_primary_is_refused(cluster: SimulatedCluster, other: str | None, shown: str) -> None:
    start(cluster, "web1", "web3")
    start(cluster, "web2", primary=other)
    cluster.run_for(1)
    web1 = cluster.nodes["web1"]
    assert web1.peers.keys() == {"web3"}
    assert not cluster.nodes["web2"].peers
    assert f"""LITEFS["PRIMARY"] is {shown} on web2, but 'web1' on web1""" in web1.status().refused["web2"]


@pytest.mark.parametrize("version", [VERSION - 1, VERSION + 1])
@pytest.mark.parametrize("primary", [None, "web1"])
def test_a_node_of_another_version_is_refused(cluster: SimulatedCluster, primary: str | None, version: int) -> None:
    def change_version(sender: str, receiver: str, message: Message) -> bool:
        if sender == "web2" and message["type"] == "hello":
            message.update(version=version, oldest_version=1)
        return False

    cluster.loses = change_version
    start(cluster, *NAMES, primary=primary)
    cluster.run_for(1)
    web1 = cluster.nodes["web1"]
    assert web1.peers.keys() == {"web3"}
    assert UPGRADE_HINT in web1.status().refused["web2"]


def test_its_replicas_are_idle(cluster: SimulatedCluster) -> None:
    """They never vote, and must not keep waiting for that at a high rate."""
    start(cluster, *NAMES)
    grant_lease(cluster)
    cluster.run_until(lambda: all(node._is_idle() for node in cluster.nodes.values()), timeout=TTL / 2)
    assert not any(node._is_file_update_pending() for node in cluster.nodes.values())


def test_its_replicas_restart_once_after_it(cluster: SimulatedCluster) -> None:
    """Its log was only in memory, so theirs would never match it again."""
    start(cluster, *NAMES)
    grant_lease(cluster)
    cluster.kill("web1")
    start(cluster, "web1")
    grant_lease(cluster)
    message = "web1, the fixed primary, has restarted. Restarting with an empty log."
    assert sorted(cluster.restarts) == [f"web2: {message}", f"web3: {message}"]


def test_a_replica_that_restarts_follows_again(cluster: SimulatedCluster) -> None:
    start(cluster, *NAMES)
    grant_lease(cluster)
    cluster.kill("web2")
    start(cluster, "web2")
    cluster.run_for(TTL, cluster.use_leases)
    assert (cluster.nodes["web2"].holder, cluster.restarts) == ("web1", [])


def test_the_members_of_an_earlier_election_are_forgotten(cluster: SimulatedCluster, tmp_path: Path) -> None:
    """A single node grows to three with a fixed primary, which then elect theirs."""
    alone = MemberList(names=("web1",), term=1, version=1)
    RaftFile(tmp_path / "web1").update(has_vote_record=True, term=1, member_list=alone, cluster_id=CLUSTER_ID)
    start(cluster, *NAMES)
    grant_lease(cluster)
    cluster.kill_all()
    start(cluster, *NAMES, primary=None)
    cluster.run_for(20)
    assert {node.member_list.names for node in cluster.nodes.values()} == {NAMES}
