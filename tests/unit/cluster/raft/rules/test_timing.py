"""Lease durations, voting after a start, and stalled numbers."""

import pytest

from litefs_django.cluster.raft.rules.timing import (
    BOOTSTRAP_DELAY,
    MAX_STALL_STEP,
    MEMBERS_LOST_AFTER,
    STALL_TIMEOUT,
    LeaseTimes,
    RenewalLength,
    StallDetector,
    VotePermission,
    VoteReason,
)

TIMES = LeaseTimes(3.0)
PEERS = ("web2", "web3")
START = 1000.0
LEASES_EXPIRED = START + TIMES.expiry


def admission(
    *, has_vote_record: bool = False, is_bootstrap: bool = False, peers: tuple[str, ...] = PEERS
) -> VotePermission:
    return VotePermission(TIMES, peers, has_vote_record=has_vote_record, is_bootstrap=is_bootstrap, started=START)


@pytest.mark.parametrize(("ttl", "margin"), [(1.3, 0.2), (3.0, 0.3), (10.0, 1.0)])
def test_lease_times_are_in_order(ttl: float, margin: float) -> None:
    times = LeaseTimes(ttl)
    assert times.margin == pytest.approx(margin)
    assert times.expiry > ttl
    assert times.renewal_cutoff(ttl) < ttl - times.margin
    # LiteFS sends its next renewal TTL/2 after the answer.
    assert 0 < times.confirmation(commit_time=10.0) + ttl / 2 <= times.renewal_cutoff(ttl)


@pytest.mark.parametrize(
    ("needed", "is_leader", "seconds"), [(0.26, True, 1.3), (0.26, False, 3.0), (0.76, True, 2.3), (2.0, True, 3.0)]
)
def test_a_renewal_leaves_time_for_the_slowest_recent_one(needed: float, is_leader: bool, seconds: float) -> None:
    length = RenewalLength(LeaseTimes(1.3), TIMES)
    length.observe(needed)
    for _ in range(119):
        length.observe(0.26)
    assert length.choose(is_leader=is_leader) == pytest.approx(seconds)
    length.observe(0.26)
    assert length.choose(is_leader=True) == 1.3


def test_restarted_node_votes_once_forgotten_leases_have_expired() -> None:
    restarted = admission(has_vote_record=True)
    restarted.on_hello("web2", 5, has_vote_record=True)
    restarted.on_caught_up()
    assert not restarted.try_to_admit(LEASES_EXPIRED - 0.01)
    assert restarted.try_to_admit(LEASES_EXPIRED)


def test_new_nodes_vote_once_all_are_known_to_be_empty() -> None:
    first = admission()
    first.on_hello("web2", 0, has_vote_record=False)
    assert not first.try_to_admit(START)
    first.on_hello("web3", 0, has_vote_record=False)
    assert first.try_to_admit(START)


def test_new_node_votes_after_another_new_node_has_voted() -> None:
    second = admission()
    second.on_hello("web2", 0, has_vote_record=False)
    second.on_hello("web2", 1, has_vote_record=True)
    second.on_hello("web3", 0, has_vote_record=False)
    assert second.try_to_admit(START)


def test_single_node_votes_at_once() -> None:
    assert admission(peers=()).try_to_admit(START)


def test_node_without_a_raft_file_waits_for_a_leader_if_a_member_is_missing() -> None:
    """The missing member may have received a vote of this node."""
    replaced = admission()
    replaced.on_hello("web2", 7, has_vote_record=True)
    assert not replaced.try_to_admit(LEASES_EXPIRED + 1000)
    status = replaced.status(START)
    assert (status.reason, status.missing) == (VoteReason.WAITING_FOR_MEMBERS, ("web3",))
    assert status.text == "The first start needs all nodes, or a leader. Waiting for web3."
    status = replaced.status(START + MEMBERS_LOST_AFTER)
    assert status.reason is VoteReason.MEMBERS_LOST
    assert "--bootstrap" in status.text
    replaced.on_caught_up()
    assert replaced.try_to_admit(LEASES_EXPIRED)


def test_caught_up_node_still_waits_until_forgotten_leases_have_expired() -> None:
    replaced = admission()
    replaced.on_hello("web2", 7, has_vote_record=True)
    replaced.on_caught_up()
    assert not replaced.try_to_admit(LEASES_EXPIRED - 0.01)


def test_new_nodes_join_a_single_node_once_all_are_heard() -> None:
    added = admission()
    added.on_hello("web2", 0, has_vote_record=False)
    added.on_hello("web3", 7, has_vote_record=True)
    assert not added.try_to_admit(LEASES_EXPIRED - 0.01)
    assert added.try_to_admit(LEASES_EXPIRED)
    assert added.term == 7


def test_bootstrap_counts_missing_members_as_empty() -> None:
    first = admission(is_bootstrap=True)
    first.on_hello("web2", 0, has_vote_record=False)
    assert not first.try_to_admit(START + BOOTSTRAP_DELAY - 0.01)
    assert first.try_to_admit(START + BOOTSTRAP_DELAY)


def test_bootstrap_has_no_effect_if_a_member_has_voted() -> None:
    first = admission(is_bootstrap=True)
    first.on_hello("web2", 7, has_vote_record=True)
    assert not first.try_to_admit(LEASES_EXPIRED - 0.01)
    assert first.status(START).text.endswith("votes in 3.3 s.")
    assert first.try_to_admit(LEASES_EXPIRED)


def test_status_of_a_node_that_is_not_connected() -> None:
    restarted = admission(has_vote_record=True)
    assert restarted.status(START).reason is VoteReason.JUST_STARTED
    assert restarted.status(LEASES_EXPIRED).reason is VoteReason.NOT_CONNECTED


def test_voting_node_continues_to_vote() -> None:
    first = admission()
    for peer in PEERS:
        first.on_hello(peer, 0, has_vote_record=False)
    assert first.try_to_admit(START)
    first.on_hello("web2", 1, has_vote_record=True)
    assert first.try_to_admit(START)
    assert first.status(START).is_voting


def test_changing_number_is_not_stalled() -> None:
    detector = StallDetector(STALL_TIMEOUT)
    assert not any(detector.is_stalled(number, START + number * 0.9 * STALL_TIMEOUT) for number in range(9))


def test_unchanged_number_is_stalled_if_a_change_is_due() -> None:
    detector = StallDetector(STALL_TIMEOUT)
    results = [detector.is_stalled(4, START + number * MAX_STALL_STEP) for number in range(6)]
    assert results == [False] * 4 + [True] * 2
    assert not detector.is_stalled(4, START + 6 * MAX_STALL_STEP, is_due=False)


def test_number_is_not_stalled_after_the_process_was_stopped() -> None:
    detector = StallDetector(STALL_TIMEOUT)
    assert not any(detector.is_stalled(5, START + number * 100) for number in range(4))
