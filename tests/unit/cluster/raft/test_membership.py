"""The permission to vote, on a simulated network."""

from pathlib import Path
from random import Random
from typing import Any

import pytest

from litefs_django.cluster.raft.raft_file import PersistentState, RaftFile
from tests.unit.cluster.raft.simulation import SimulatedCluster


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SimulatedCluster:
    return SimulatedCluster(3, ("web1", "web2", "web3"), tmp_path, Random(1), monkeypatch)


def test_vote_record_is_never_stored_without_the_vote(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process may die after any write. The next one would vote a second time in the same term."""
    follower = min(cluster.names - {cluster.leader()})
    cluster.kill(follower, loses_disk=True)
    cluster.start(follower)
    file = cluster.nodes[follower]._file
    stored: list[PersistentState] = []

    def update(**changes: Any) -> None:
        RaftFile.update(file, **changes)
        stored.append(file.record)

    monkeypatch.setattr(file, "update", update)
    cluster.run_until(lambda: file.record.has_vote_record)
    first = next(record for record in stored if record.has_vote_record)
    assert first.vote == "nobody"


def test_node_that_has_stopped_voting_stays_so_with_a_newer_list(cluster: SimulatedCluster) -> None:
    """It has met the other side of a fork. Its own side elects a leader, which writes the list again."""
    node = cluster.nodes[cluster.leader()]
    former_list = node.member_list
    node.membership.stop_voting()
    cluster.run_until(lambda: node.member_list != former_list)
    cluster.run_for(1)
    assert not node.is_voting
    assert "--bootstrap" in node.membership.vote_status().text
