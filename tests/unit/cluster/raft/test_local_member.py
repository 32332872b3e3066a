"""Raft members in processes, and one in this process that gets messages of a leader."""

import signal
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from pysyncobj.node import Node

from litefs_django.cluster.raft.local_member import LocalMember
from litefs_django.cluster.raft.raft_file import NAME, RaftFile
from litefs_django.cluster.raft.rules.member_list import MemberList
from litefs_django.cluster.raft.rules.state import Barrier, Release, Renew, SetClusterId
from litefs_django.system.errors import LeaseError
from tests.support.machine import SECRET, wait_until
from tests.unit.cluster.raft.members import TTL, UNREADABLE_SNAPSHOT, Member, Members

CLUSTER_ID = "LFSC0123456789ABCDEF"


@pytest.fixture
def members(tmp_path: Path) -> Iterator[Members]:
    """Three members that commit."""
    with Members(3, tmp_path) as members:
        members.wait_committing()
        yield members


def holder(member: Member) -> str | None:
    lease = member.status()["state"]["lease"]
    return lease["node"] if lease else None


def has_logged(member: Member, text: str) -> bool:
    return text in member.log.read_text()


def reaches(member: Member, count: int) -> bool:
    return len(member.status()["reachable"]) == count


def wait_held_by(members: Members, name: str | None) -> None:
    wait_until(lambda: {holder(member) for member in members} == {name}, f"{name} has the lease", context=members.logs)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3, 5])
def test_new_members_elect_a_leader(tmp_path: Path, count: int) -> None:
    # The TTL is long, so that the lease does not expire during the test.
    with Members(count, tmp_path, ttl=60.0) as members:
        members.wait_committing()
        first, last = members[0], members[-1]
        assert last.acquire("s1")
        wait_held_by(members, last.name)
        assert count == 1 or not first.acquire("s2")
        assert first.propose(Renew(session="s1", grant=1)) is not None
        assert last.propose(Release(session="s1", grant=1)) is not None
        wait_held_by(members, None)


def test_lease_expires_without_renewals(members: Members) -> None:
    requested = time.monotonic()
    assert members[0].acquire("s1")
    wait_held_by(members, None)
    assert time.monotonic() - requested >= TTL


def test_killed_leader_is_replaced_without_losing_the_state(members: Members) -> None:
    leader = members.leader()
    others = [member for member in members if member is not leader]
    assert others[0].propose(SetClusterId(cluster_id=CLUSTER_ID)) is not None
    leader.kill()
    members.wait_committing(others)
    assert members.leader(others) in others
    assert {member.status()["cluster_id"] for member in others} == {CLUSTER_ID}
    leader.start()
    members.wait_committing()
    assert leader.status()["cluster_id"] == CLUSTER_ID


def test_no_lease_without_a_majority(members: Members) -> None:
    members[1].kill()
    members[2].kill()
    wait_until(lambda: members[0].status()["leader"] is None, "nobody leads", context=members.logs)
    assert not members[0].acquire("s1")
    assert holder(members[0]) is None
    members[1].start()
    members.wait_committing(members[:2])
    assert members[0].acquire("s2")


@pytest.mark.slow
def test_cluster_id_survives_a_restart_of_all_members(members: Members) -> None:
    assert members[0].propose(SetClusterId(cluster_id=CLUSTER_ID)) is not None
    wait_until(
        lambda: {RaftFile(member.directory).record.cluster_id for member in members} == {CLUSTER_ID},
        "all have it on their disks",
    )
    term = members[0].status()["term"]
    for member in members:
        member.kill()
    for member in members:
        member.start()
    assert {member.status()["cluster_id"] for member in members} == {CLUSTER_ID}
    members.wait_committing()
    assert members[0].status()["term"] > term
    assert not members[0].acquire("s1")
    assert members[0].acquire("s1", CLUSTER_ID)


@pytest.mark.slow
@pytest.mark.parametrize("pause", [TTL, 5 * TTL])
def test_stopped_members_resume(members: Members, pause: float) -> None:
    leader = members.leader()
    stopped = [member for member in members if member is not leader]
    for member in stopped:
        member.send(signal.SIGSTOP)
    time.sleep(pause)  # the length of the pause is the test case
    for member in stopped:
        member.send(signal.SIGCONT)
    members.wait_committing()


def test_connection_without_an_answer_is_retried(tmp_path: Path) -> None:
    """The other process is stopped, or the network drops packets."""
    with closing(socket.socket()) as listener, closing(socket.socket()) as placeholder:
        for bound in (listener, placeholder):
            bound.bind(("127.0.0.1", 0))
        listener.listen()
        listener.settimeout(100)
        addresses = [f"127.0.0.1:{bound.getsockname()[1]}" for bound in (listener, placeholder)]
        placeholder.close()
        # The member with the greater name connects.
        member = Member("web2", dict(zip(("web1", "web2"), addresses, strict=True)), tmp_path)
        member.start()
        try:
            connections = [listener.accept()[0] for _ in range(2)]
            for connection in connections:
                connection.close()
        finally:
            member.kill()


def test_stopped_leader_follows_the_new_leader_when_it_resumes(members: Members) -> None:
    leader = members.leader()
    others = [member for member in members if member is not leader]
    leader.send(signal.SIGSTOP)
    members.wait_committing(others)
    new, term = members.leader(others), others[0].status()["term"]
    leader.send(signal.SIGCONT)
    members.wait_committing()
    assert members.leader() is new, members.logs()
    assert leader.status()["term"] == term, "the resumed member has deposed the new leader"


@pytest.mark.slow
def test_member_restarts_if_the_others_have_lost_the_log(members: Members) -> None:
    """Its log starts after the end of theirs, so it refuses all messages of the leader."""
    ahead, *others = members
    for _ in range(20):
        assert ahead.propose(Barrier())
    ahead.compact()
    ahead.send(signal.SIGSTOP)
    for member in others:
        member.kill()
        member.start()
    members.wait_committing(others)
    ahead.send(signal.SIGCONT)
    assert ahead.wait() == 1
    assert "Restarting with an empty log" in ahead.log.read_text()
    ahead.kill()
    ahead.start()
    members.wait_committing()


class Follower:
    """Member web1 of three, in this process. Tests pass it messages of a leader and get its answers."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        members = {f"web{number}": f"10.0.0.{number}:20204" for number in (1, 2, 3)}
        self.member = member = LocalMember("web1", members, ttl=TTL, directory=directory)
        self.raft = member._raft
        self.answers: list[dict[str, Any]] = []
        monkeypatch.setattr(member.connections, "send", lambda member, message: self.answers.append(message))
        self.old, self.new = sorted(self.raft.otherNodes, key=lambda node: node.id)
        self.raft.transport.greeted.update((self.old, self.new))

    def receive(self, leader: Node, term: int, **message: Any) -> dict[str, Any] | None:
        """Return the answer, if there is one."""
        self.answers.clear()
        self.raft.transport._on_message(leader, {"type": "append_entries", "term": term, **message})
        return self.answers[0] if self.answers else None

    def append(
        self, leader: Node, term: int, before: tuple[int, int], *entries: tuple[int, int], committed: int = 1
    ) -> dict[str, Any] | None:
        parts = {"prevLogIdx": before[0], "prevLogTerm": before[1], "commit_index": committed}
        return self.receive(leader, term, entries=[("\x01", *entry) for entry in entries], **parts)


@pytest.fixture
def follower(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Follower]:
    found = Follower(tmp_path, monkeypatch)
    yield found
    found.raft.destroy()


def refusal(term: int, next_index: int) -> dict[str, Any]:
    return {"type": "next_node_idx", "term": term, "next_node_idx": next_index, "reset": True, "success": False}


def test_refusal_names_the_end_of_the_committed_log(follower: Follower) -> None:
    """Also while the leader's messages are more frequent than the answers."""
    old, new = follower.old, follower.new
    follower.append(old, 1, (1, 0), (2, 1), (3, 1), (4, 1), (5, 1), committed=3)
    for index in (9, 5, 8, 4):
        assert follower.append(new, 2, (index, 2)) == refusal(2, 4)
    done = follower.append(new, 2, (3, 1), *((index, 2) for index in range(4, 10)))
    assert done == {**refusal(2, 10), "reset": False, "success": True}


def test_refusal_names_the_end_of_a_snapshot(follower: Follower) -> None:
    follower.raft._SyncObj__raftLastApplied = 7
    assert follower.append(follower.new, 2, (20, 2)) == refusal(2, 8)


def test_lost_entries_are_an_error_only_from_the_current_leader(follower: Follower) -> None:
    old, new = follower.old, follower.new
    follower.append(new, 2, (1, 0), (2, 2), (3, 2), committed=3)
    follower.raft.doTick()
    assert follower.raft.raftLastApplied == 3
    assert follower.append(old, 1, (3, 1)) is None
    with pytest.raises(LeaseError, match="has lost entries that this node has applied"):
        follower.append(old, 3, (3, 1))


def test_answer_of_another_term_is_ignored(follower: Follower) -> None:
    term = follower.raft.raftCurrentTerm
    accepts, leader = follower.raft.transport._screen, follower.new
    assert [accepts(leader, refusal(term + later, 1)) for later in (0, 1)] == [True, False]


def test_a_hand_over_that_it_cannot_accept_is_forgotten(follower: Follower) -> None:
    """Otherwise heartbeats would not postpone its campaign, and it would depose the leader once it may vote."""
    follower.append(follower.old, 1, (1, 0))
    follower.raft.transport._on_message(follower.old, {"type": "timeout_now", "term": 1})
    follower.raft.doTick()
    follower.raft._SyncObj__raftElectionDeadline = 0.0
    follower.append(follower.old, 1, (1, 0))
    assert follower.raft._SyncObj__raftElectionDeadline > 0.0


def test_the_next_leader_votes(follower: Follower) -> None:
    member = follower.member
    member.membership._store_list(MemberList(names=("web1", "web2", "web3"), version=1))
    for voters in (["web2"], ["web3"], []):
        for name in ("web2", "web3"):
            member.on_hello(name, replace(member.hello(), is_voting=name in voters))
        assert member.placement.next_leader == next(iter(voters), None)


def test_refusals_are_counted_per_connection(follower: Follower) -> None:
    follower.append(follower.new, 1, (20, 1))
    assert follower.raft.transport.refused == 1
    follower.raft.transport._on_lost(follower.new)
    assert follower.raft.transport.refused == 0


def test_unreadable_snapshot_is_an_error(follower: Follower) -> None:
    with pytest.raises(LeaseError, match=UNREADABLE_SNAPSHOT):
        follower.receive(follower.new, 1, commit_index=9, serialized=("not a snapshot", True, True))


@pytest.mark.exhaustive
def test_cluster_grows_and_shrinks(tmp_path: Path) -> None:
    members = Members(4, tmp_path)
    first, *others = members
    first.start(addresses={first.name: members.addresses[first.name]})
    with ExitStack() as stack:
        stack.callback(members.clean_up)
        members.wait_committing([first])
        assert first.propose(SetClusterId(cluster_id=CLUSTER_ID)) is not None
        first.kill()
        members.start()
        members.wait_committing()
        assert {member.status()["cluster_id"] for member in members} == {CLUSTER_ID}
        assert [member.status()["votes"] for member in members] == [True, False, False, False]
        assert not others[0].acquire("s1", CLUSTER_ID), "only members get the lease"
        for member in others:
            assert member.change(add=member.name) == ""
            members.wait_committing()
        assert first.status()["members"] == ["web1", "web2", "web3", "web4"]
        for _ in range(3):  # each time the leader, which first has to make another member the leader
            leader = members.leader()
            assert first.change(remove=leader.name) == ""
            members.wait_committing()
        (last,) = [member for member in members if member.status()["votes"]]
        assert "only member" in first.change(remove=last.name)
        for member in members:
            if member is not last:
                member.kill()
        members.wait_committing([last])


@pytest.mark.slow
def test_changes_that_are_refused(members: Members) -> None:
    assert "'web4' is not in LITEFS" in members[0].change(add="web4")
    members[0].kill()
    members[0].start(addresses=members.addresses | {"web4": "127.0.0.1:9"})
    members.wait_committing()
    assert "on web2, web3, or litefs_run has not been restarted" in members[0].change(add="web4")
    assert members[1].acquire("s1")
    assert "web2 is the primary" in members[0].change(remove="web2")


@pytest.mark.slow
def test_member_without_its_raft_file_votes_again(members: Members) -> None:
    lost, other = members[0], members[1]
    lost.kill()
    (lost.directory / NAME).unlink()
    members.wait_committing(members[1:])
    lost.start()
    wait_until(lambda: lost.status()["votes"], "it votes", context=members.logs)
    other.kill()
    members.wait_committing([lost, members[2]])


def test_vote_status_is_logged_once(tmp_path: Path) -> None:
    """The number of seconds in it changes all the time."""
    with Members(2, tmp_path) as members:
        members.wait_committing()
        members.clean_up()
        alone = members[0]
        alone.log.unlink()
        alone.start()
        wait_until(
            lambda: "not connected to another node" in alone.status()["vote_status"],
            "it has waited",
            context=members.logs,
        )
        wait_until(lambda: has_logged(alone, "not connected to another node"), "it is logged", context=members.logs)
        logged = [line for line in alone.log.read_text().splitlines() if "vote" in line]
        assert len(logged) == 2, logged


@pytest.mark.slow
def test_no_majority_with_a_member_without_its_raft_file(members: Members) -> None:
    """The third member may have more entries. With --bootstrap it counts as lost."""
    members.clean_up()
    lost = members[1]
    (lost.directory / NAME).unlink()
    members[0].start()
    lost.start()
    wait_until(lambda: members[0].status()["votes"], "the first one votes", context=members.logs)
    assert "Waiting for web3." in lost.status()["vote_status"]
    assert not members[0].is_committing()
    lost.kill()
    lost.start(is_bootstrap=True)
    members.wait_committing(members[:2])


def test_members_with_different_settings_do_not_connect(members: Members) -> None:
    odd = members[2]
    odd.kill()
    odd.start(ttl=2.5)
    problem = f'LITEFS["LEASE_TTL"] is 2.5 s on {odd.name}, but 1.3 s on {members[0].name}'
    wait_until(partial(has_logged, members[0], problem), problem, context=members.logs)
    assert odd.name not in members[0].status()["reachable"]
    wait_until(partial(has_logged, odd, f"Refused {members[0].name}"), "so does it", context=members.logs)
    members.wait_committing(members[:2])


@pytest.mark.slow
def test_secret_is_replaced_member_by_member(members: Members) -> None:
    new = "another one, and long enough as well"
    for secrets in ([SECRET, new], [new, SECRET], [new]):
        for member in members:
            member.kill()
            member.start(secrets=secrets)
            wait_until(partial(reaches, member, 3), "it is back", context=members.logs)
    members.wait_committing()


def test_member_with_another_secret_is_ignored(members: Members) -> None:
    members[2].kill()
    members[2].start(secrets=["another one, and long enough as well"])
    assert members[2].propose(Renew(session="s", grant=1), timeout=2.0) is None
    assert members[2].status()["reachable"] == [members[2].name]
    members.wait_committing(members[:2])
