"""Changes of the members with lost messages, restarts and elections, on a simulated network."""

from collections.abc import Callable, Iterator
from dataclasses import asdict
from pathlib import Path
from random import Random

import pytest

from litefs_django.cluster.raft.lease_status import ChangeResult, ChangeStatus
from litefs_django.cluster.raft.links.connections import Message
from litefs_django.cluster.raft.rules.state import Barrier
from tests.unit.cluster.raft.simulation import SimulatedCluster

Start = Callable[..., SimulatedCluster]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    clusters: list[SimulatedCluster] = []

    def start(*members: str, nodes: int, seed: int = 1) -> SimulatedCluster:
        clusters.append(SimulatedCluster(nodes, members, tmp_path, Random(seed), monkeypatch))
        return clusters[0]

    yield start
    for cluster in clusters:
        cluster.kill_all()


@pytest.mark.parametrize(
    ("result", "content"),
    [
        (ChangeResult(ChangeStatus.DONE), {"done": ""}),
        (ChangeResult(ChangeStatus.REJECTED, "why"), {"error": "why"}),
        (ChangeResult(ChangeStatus.BLOCKED, "why"), {"waiting": "why"}),
        (ChangeResult(ChangeStatus.PENDING), {}),
    ],
)
def test_format_has_not_changed(result: ChangeResult, content: dict[str, str]) -> None:
    assert result.as_json() == content
    assert ChangeResult.from_json(content) == result


def test_former_leader_keeps_the_newer_list(start: Start) -> None:
    cluster = start("web1", "web2", "web3", nodes=3)
    old = cluster.leader()
    new = min(cluster.nodes.keys() - {old})
    cluster.connect(old, new, is_possible=False)
    cluster.elect(new)
    cluster.run_until(lambda: len({node.member_list for node in cluster.nodes.values()}) == 1, 1.0)


def test_former_leader_changes_nothing(start: Start) -> None:
    """Other members have elected a new leader. If the former one changed its list, two lists could have a majority."""
    cluster = start("web1", "web2", "web3", nodes=5)
    old = cluster.leader()
    follower, new = sorted({"web1", "web2", "web3"} - {old})
    pair = (follower, new)
    cluster.loses = lambda sender, to, message: message["type"] == "hello" and to in pair and sender not in pair

    def has_added() -> bool:
        result = cluster.change(old, add="web4")
        return result.status is not ChangeStatus.PENDING or "web4" in cluster.nodes[old].member_list.names

    cluster.run_until(has_added)
    cluster.run_for(0.2)
    for name in (old, "web4", "web5"):
        cluster.connect(name, new, is_possible=False)
    cluster.elect(new)
    cluster.loses = lambda sender, _, message: message["type"] == "hello" and sender == new
    cluster.run_for(0.5, lambda: cluster.change(old, add="web5"))
    cluster.loses = lambda *_: False
    cluster.split({old, "web4", "web5"}, {follower, new})
    cluster.run_for(10, cluster.use_leases)


def test_abandoned_removal_is_forgotten(start: Start) -> None:
    """The leader is deposed before it has removed the node, and nobody repeats the request."""
    cluster = start("web1", "web2", "web3", nodes=3)
    old = cluster.leader()
    others = cluster.nodes.keys() - {old}
    cluster.run_for(0.5)
    cluster.change(old, remove=min(others))
    assert not cluster.nodes[old].may_get_lease(min(others))
    cluster.split({old}, others)
    cluster.run_until(lambda: cluster.leader(sorted(others)))
    cluster.split()
    cluster.run_for(2)
    assert cluster.nodes[old].may_get_lease(min(others))


def test_removed_node_does_not_get_the_lease(start: Start) -> None:
    """The node requests the lease while it is removed."""
    cluster = start("web1", "web2", "web3", nodes=3)
    leader = cluster.leader()
    removed = min(cluster.nodes.keys() - {leader})
    cluster.run_for(0.5)

    def remove_now(sender: str, _: str, message: Message) -> bool:
        if sender == removed and message["type"] == "apply_command":
            cluster.change(leader, remove=removed)
        return False

    cluster.loses = remove_now
    cluster.use_lease(removed)
    cluster.run_for(0.5)
    node = cluster.nodes[leader]
    assert node.holder != removed or removed in node.member_list.names


def test_votes_of_a_removed_node_do_not_count(start: Start) -> None:
    """The candidate gets the new list while it waits for votes."""
    cluster = start("web1", "web2", "web3", "web4", nodes=4)
    leader = cluster.leader()
    voter, *late = sorted(cluster.nodes.keys() - {leader})
    cluster.loses = lambda _, receiver, message: message["type"] == "hello" and receiver in late
    cluster.complete_change(leader, remove=late[0])
    cluster.split({leader, voter}, late)
    newer = asdict(cluster.nodes[voter].hello())

    def deliver_list_first(_: str, receiver: str, message: Message) -> bool:
        if message["type"] == "response_vote":
            cluster.nodes[receiver].connections.received.append((voter, newer))
        return False

    cluster.loses = deliver_list_first
    cluster.run_for(3, lambda: cluster.leader(late) and pytest.fail("elected by one member"))


def test_removed_node_in_a_higher_term_still_has_a_leader(start: Start) -> None:
    """The node campaigned while it was disconnected. In a higher term, it would ignore the leader."""
    cluster = start("web1", "web2", "web3", nodes=3)
    leader = cluster.leader()
    other, removed = sorted(cluster.nodes.keys() - {leader})
    cluster.split({leader, other}, {removed})
    cluster.nodes[removed]._raft.stop_leading(term=99)
    cluster.run_for(2)
    cluster.complete_change(leader, remove=removed)
    cluster.split()
    cluster.run_for(2)
    assert cluster.nodes[removed].raft_leader == cluster.leader()


def test_a_node_that_receives_nothing_does_not_keep_campaigning(start: Start) -> None:
    """Each campaign would depose the leader, and the primary could not renew its lease."""
    cluster = start("web1", "web2", "web3", nodes=3)
    deaf = min(cluster.nodes.keys() - {cluster.leader()})
    term = cluster.nodes[deaf]._raft.term
    cluster.loses = lambda sender, receiver, message: receiver == deaf
    cluster.run_for(3)
    assert cluster.nodes[deaf]._raft.term <= term + 1  # its timeout may end just before it counts as deaf
    assert cluster.leader()


def test_majority_remains_connected(start: Start) -> None:
    cluster = start("web1", "web2", "web3", nodes=3)
    leader = cluster.leader()
    dead, other = sorted(cluster.nodes.keys() - {leader})
    cluster.kill(dead)
    cluster.run_for(0.5)
    result = cluster.change(leader, remove=other)
    assert result.status is ChangeStatus.BLOCKED
    assert f"First start or remove {dead}." in result.message
    cluster.complete_change(leader, remove=dead)
    cluster.complete_change(leader, remove=other)
    assert cluster.nodes[leader].member_list.names == (leader,)


def test_bootstrap_after_the_loss_of_all_members(start: Start) -> None:
    cluster = start("web1", nodes=3)
    cluster.kill_all()
    for name in ("web2", "web3"):
        cluster.start(name, ["web2", "web3"], is_bootstrap=True)
    cluster.run_until(cluster.leader)
    assert cluster.nodes["web2"].member_list.names == ("web2", "web3")


@pytest.mark.parametrize("elections", [1, 3])
def test_lost_members_that_have_continued_are_refused(start: Start, elections: int) -> None:
    """After one election, both sides have a leader in the same term. After three, the old list has the higher order."""
    cluster = start("web1", "web2", "web3", nodes=3)
    cluster.kill_all()
    cluster.start("web2", ["web2"], is_bootstrap=True)
    cluster.run_until(cluster.leader)
    for _ in range(elections):
        cluster.kill_all()
        cluster._leaders.clear()  # each side has its own terms
        cluster.start("web1")
        cluster.start("web3")
        cluster.run_until(cluster.leader)
        cluster.run_for(0.5)
    cluster.start("web2")
    cluster.run_for(5, cluster._leaders.clear)
    assert cluster.nodes["web2"].member_list.names == ("web2",)
    assert cluster.nodes["web2"].status().refused.keys() == {"web1", "web3"}
    assert [name for name, node in cluster.nodes.items() if node.is_voting or node._raft.is_leader] == ["web2"]

    for name in ("web1", "web3"):
        cluster.kill(name, loses_disk=True)
    for name in ("web1", "web3"):
        cluster.start(name)
    cluster.complete_change("web2", add="web1")


def test_members_that_have_not_continued_get_the_forked_list(start: Start) -> None:
    """web2 has survived, but is not started with --bootstrap. web3 was given up, and returns alone."""
    cluster = start("web1", "web2", "web3", "web4", "web5", nodes=5)
    cluster.kill_all()
    cluster.start("web1", ["web1", "web2"], is_bootstrap=True)
    cluster.start("web2")
    cluster.run_until(cluster.leader)
    cluster.kill("web1")
    for name in ("web1", "web3"):
        cluster.start(name)
    cluster.complete_change("web1", add="web3")


def make_too_old(cluster: SimulatedCluster, *names: str) -> None:
    """Give the hellos that these nodes send to the others the version of format 8."""

    def loses(sender: str, receiver: str, message: Message) -> bool:
        if sender in names and receiver not in names and message["type"] == "hello":
            message.update(version=1, oldest_version=1)
        return False

    cluster.loses = loses


@pytest.mark.slow
@pytest.mark.parametrize("old", [["web1"], ["web1", "web2"]])
def test_only_the_majority_has_a_primary_beside_nodes_that_are_too_old(start: Start, old: list[str]) -> None:
    cluster = start("web1", "web2", "web3", nodes=3)
    cluster.run_for(1, lambda: cluster.use_lease("web1"))
    make_too_old(cluster, *old)
    cluster.run_for(15, cluster.use_leases)
    refused = cluster.nodes["web3"].status().refused
    assert sorted(refused) == old
    assert refused["web1"].endswith("cannot work with this one. Stop all nodes, upgrade each, and start them.")
    holder = cluster.nodes["web2"].holder
    assert holder in (old if "web2" in old else ["web2", "web3"])


def test_lost_members_get_the_forked_list_from_a_node_that_is_too_old(start: Start) -> None:
    """Otherwise, they would elect a second primary."""
    cluster = start("web1", "web2", "web3", nodes=3)
    cluster.kill_all()
    cluster.start("web2", ["web2"], is_bootstrap=True)
    cluster.run_until(cluster.leader)
    cluster.kill_all()
    make_too_old(cluster, "web2")
    for name in sorted(cluster.names):
        cluster.start(name)
    cluster.run_for(10, cluster.use_leases)
    assert {node.member_list.names for node in cluster.nodes.values()} == {("web2",)}


def test_node_without_its_raft_file_may_get_an_old_list(start: Start) -> None:
    """web4 was down when web2 and web3 became members, so its list contains only web1."""
    cluster = start("web1", nodes=4)
    cluster.kill("web4")
    for name in ("web2", "web3"):
        cluster.complete_change("web1", add=name)
    cluster.run_for(2)
    cluster.kill("web1", loses_disk=True)
    cluster.split({"web1", "web4"}, {"web2", "web3"})
    cluster.start("web4")
    cluster.start("web1")
    cluster.run_for(10, cluster.use_leases)
    cluster.split()
    cluster.run_until(lambda: cluster.nodes["web1"].status().votes)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [0, 1, 2])
def test_random_faults_and_changes(start: Start, seed: int) -> None:
    cluster = start("web1", "web2", "web3", nodes=5, seed=seed)
    cluster.run_for(30, lambda: disturb(cluster, cluster.random))
    cluster.split()
    for name in sorted(cluster.names - cluster.nodes.keys()):
        cluster.start(name)
    results: dict[str, object] = {}

    def all_commit() -> bool:
        for name, node in cluster.nodes.items():
            node.propose(Barrier(), lambda result, name=name: results.update({name: result}))
        return results.keys() == cluster.names and all(results.values())

    cluster.run_until(all_commit)
    cluster.run_until(lambda: len({node.member_list for node in cluster.nodes.values()}) == 1)


def disturb(cluster: SimulatedCluster, random: Random) -> None:
    """Use the lease, kill and restart nodes, cut and repair connections, and change the members."""
    for name in sorted(cluster.names):
        if name not in cluster.nodes:
            if random.random() < 0.03:
                cluster.start(name)
        elif random.random() < 0.1:
            cluster.use_lease(name)
        elif random.random() < 0.002:
            cluster.kill(name)
    one, other = random.sample(sorted(cluster.names), 2)
    if random.random() < 0.03:
        cluster.connect(one, other, is_possible=random.random() < 0.6)
    if random.random() < 0.2 and one in cluster.nodes:
        cluster.change(one, **{random.choice(("add", "remove")): other})
