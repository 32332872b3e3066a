"""The commands of the lease, alone and in a model of a cluster that loses, repeats and delays them."""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, get_args

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from litefs_django.cluster.raft.rules.in_sync import InSync
from litefs_django.cluster.raft.rules.state import (
    VERSION,
    Acquire,
    Barrier,
    Command,
    CommandResult,
    ConfirmStart,
    Expire,
    HeldLease,
    Release,
    Renew,
    SetClusterId,
    StartPositions,
    State,
    TakeOver,
    UpdateInSync,
    apply,
    decode,
    decode_state,
    encode,
    encode_state,
)
from litefs_django.cluster.raft.rules.timing import ExpiryTimer, LeaseTimes

TTL = 3.0
TIMES = LeaseTimes(TTL)
SHORTEST = LeaseTimes(1.3)
NODES = ("web1", "web2", "web3")


def acquire(node: str = "web1", session: str = "s1", after: int = 0, cluster_id: str = "") -> Acquire:
    return Acquire(session=session, node=node, value=f"{node}'s", ttl=TTL, after=after, cluster_id=cluster_id)


def run(*commands: Command, state: State | None = None) -> CommandResult:
    """Apply the commands, and return the result of the last."""
    result = CommandResult(False, state or State())
    for command in commands:
        result = apply(result.state, encode(command))
    return result


HELD = run(acquire()).state


def test_acquire_needs_a_free_lease() -> None:
    applied = run(acquire())
    assert applied.is_done
    assert applied.state.lease is not None
    assert (applied.state.lease.node, applied.state.lease.value, applied.state.lease.grant) == ("web1", "web1's", 1)
    assert run(acquire("web2", "s2"), state=HELD) == CommandResult(False, HELD)
    assert run(acquire("web2", "s2", after=1), state=HELD) == CommandResult(False, HELD)
    assert run(acquire(), state=HELD) == CommandResult(False, HELD)


def test_delayed_acquire_has_no_effect() -> None:
    free = run(acquire(), Release(session="s1", grant=1)).state
    assert not run(acquire("web2", "s2", after=0), state=free).is_done
    assert run(acquire("web2", "s2", after=1), state=free).is_done


def test_acquire_needs_the_cluster_id() -> None:
    state = run(SetClusterId(cluster_id="LFSC1")).state
    assert not run(acquire(), state=state).is_done
    assert not run(acquire(cluster_id="LFSC2"), state=state).is_done
    assert run(acquire(cluster_id="LFSC1"), state=state).is_done
    assert run(acquire(cluster_id="LFSC1")).state.cluster_id == "LFSC1"


def test_cluster_id_cannot_be_changed() -> None:
    first = run(SetClusterId(cluster_id="LFSC1"))
    assert first.is_done
    assert run(SetClusterId(cluster_id="LFSC1"), state=first.state) == first
    assert run(SetClusterId(cluster_id="LFSC2"), state=first.state) == CommandResult(False, first.state)
    assert not run(SetClusterId(cluster_id="")).is_done


@pytest.mark.parametrize("grant", [1, 2])
def test_command_for_an_earlier_grant_has_no_effect(grant: int) -> None:
    """The session was handed to another node and back since."""
    state = run(
        TakeOver(session="s1", node="web2", value="", ttl=TTL, grant=1),
        TakeOver(session="s1", node="web1", value="", ttl=TTL, grant=2),
        state=HELD,
    ).state
    for command in (
        Release(session="s1", grant=grant),
        Renew(session="s1", grant=grant),
        Expire(session="s1", grant=grant, renewals=0),
        TakeOver(session="s1", node="web3", value="", ttl=TTL, grant=grant),
    ):
        assert run(command, state=state) == CommandResult(False, state)
    assert run(Release(session="s1", grant=3), state=state).state.lease is None


def test_release_by_another_session_has_no_effect() -> None:
    """LiteFS sends one after each failed acquire (consul.go, Acquire)."""
    assert run(Release(session="s2", grant=1), state=HELD) == CommandResult(False, HELD)
    assert run(Release(session="s1", grant=1)) == CommandResult(False, State())


def test_last_positions_replace_a_record_that_was_updated_at_the_same_time() -> None:
    old, final = InSync(version=2, nodes=("web1", "web2")), InSync(version=2, nodes=("web1",), final={})
    state = run(UpdateInSync(session="s1", grant=1, in_sync=old), state=HELD).state
    assert run(Release(session="s1", grant=1, in_sync=final), state=state).state.in_sync == final
    assert run(Release(session="s1", grant=1), state=state).state.in_sync == old


def test_renewed_lease_does_not_expire() -> None:
    renewed = run(Renew(session="s1", grant=1), state=HELD).state
    assert run(Expire(session="s1", grant=1, renewals=0), state=renewed) == CommandResult(False, renewed)
    assert run(Expire(session="s1", grant=1, renewals=1), state=renewed).state.lease is None


def test_renewal_after_the_expiry_has_no_effect() -> None:
    expired = run(Expire(session="s1", grant=1, renewals=0), state=HELD).state
    assert run(Renew(session="s1", grant=1), state=expired) == CommandResult(False, expired)


def test_take_over_keeps_the_session_under_a_new_grant() -> None:
    taken = run(TakeOver(session="s1", node="web2", value="web2's", ttl=5.0, grant=1), state=HELD)
    lease = taken.state.lease
    assert taken.is_done
    assert lease is not None
    assert (lease.session, lease.node, lease.value, lease.ttl, lease.grant) == ("s1", "web2", "web2's", 5.0, 2)
    assert not run(TakeOver(session="s1", node="web2", value="", ttl=TTL, grant=1)).is_done


def test_barrier_returns_the_state() -> None:
    assert run(Barrier(), state=HELD) == CommandResult(True, HELD)


names = st.text(max_size=3)
numbers = st.integers(-1, 4)
commands: st.SearchStrategy[Command] = st.one_of(
    st.builds(Acquire, session=names, node=names, value=names, ttl=st.just(TTL), after=numbers, cluster_id=names),
    st.builds(TakeOver, session=names, node=names, value=names, ttl=st.just(TTL), grant=numbers),
    st.builds(Renew, session=names, grant=numbers),
    st.builds(Release, session=names, grant=numbers),
    st.builds(Expire, session=names, grant=numbers, renewals=numbers),
    st.builds(SetClusterId, cluster_id=names),
    st.just(Barrier()),
)


@pytest.mark.slow
@given(commands)
def test_decode_reverses_encode(command: Command) -> None:
    assert decode(encode(command)) == command
    assert decode(json.dumps({**json.loads(encode(command)), "more": 1})) == command, "of a later release"


json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | names,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(names, inner, max_size=3),
    max_leaves=5,
)


@given(command=commands, data=st.data())
def test_invalid_command_has_no_effect(command: Command, data: st.DataObject) -> None:
    fields = json.loads(encode(command))
    changed = data.draw(st.sampled_from(sorted(fields)))
    value = data.draw(json_values.filter(lambda value: type(value) is not type(fields[changed]) and value != 1))
    for text in (
        json.dumps(fields | {changed: value}),
        json.dumps({name: kept for name, kept in fields.items() if name != changed}),
        json.dumps(fields | {"version": VERSION + 1}),
        json.dumps(value),
    ):
        assert apply(HELD, text) == CommandResult(False, HELD)


@given(st.text() | st.integers(1, 10**5).map(lambda depth: "[" * depth))
def test_apply_never_raises(text: str) -> None:
    assert apply(HELD, text) == CommandResult(False, HELD)


def test_snapshot_has_the_whole_state() -> None:
    for state in (State(), HELD, run(acquire(cluster_id="LFSC1"), Renew(session="s1", grant=1)).state):
        assert decode_state(encode_state(state)) == state


def test_snapshot_of_another_version_is_an_error() -> None:
    text = json.dumps(json.loads(encode_state(HELD)) | {"version": 2})
    with pytest.raises(ValueError, match="version 2, litefs_django supports version 1"):
        decode_state(text)


IN_SYNC = '{"version": 2, "nodes": ["web1"], "settled": {}, "final": null, "out_of_sync_since": {}, "stored_by": []}'
# The format of version 1. Nodes of other releases send and read it.
VERSION_1: dict[str, Command] = {
    '{"version": 1, "command": "Acquire", "session": "s1", "node": "web1", "value": "v", "ttl": 3.0, "after": 0, '
    '"cluster_id": "", "positions": {"db": "07/ab"}}': Acquire(
        session="s1", node="web1", value="v", ttl=3.0, after=0, cluster_id="", positions={"db": "07/ab"}
    ),
    '{"version": 1, "command": "TakeOver", "session": "s1", "node": "web1", "value": "v", "ttl": 3.0, "grant": 1}': (
        TakeOver(session="s1", node="web1", value="v", ttl=3.0, grant=1)
    ),
    '{"version": 1, "command": "Renew", "session": "s1", "grant": 1}': Renew(session="s1", grant=1),
    '{"version": 1, "command": "Release", "session": "s1", "grant": 1}': Release(session="s1", grant=1),
    '{"version": 1, "command": "Expire", "session": "s1", "grant": 1, "renewals": 4}': Expire(
        session="s1", grant=1, renewals=4
    ),
    '{"version": 1, "command": "SetClusterId", "cluster_id": "LFSC1"}': SetClusterId(cluster_id="LFSC1"),
    '{"version": 1, "command": "Barrier"}': Barrier(),
    '{"version": 1, "command": "ConfirmStart", "session": "s1", "grant": 1}': ConfirmStart(session="s1", grant=1),
    f'{{"version": 1, "command": "UpdateInSync", "session": "s1", "grant": 1, "in_sync": {IN_SYNC}}}': UpdateInSync(
        session="s1", grant=1, in_sync=InSync(version=2, nodes=("web1",))
    ),
}


def _contains(new: object, old: object) -> bool:
    """Return True if `new` differs from `old` only in additional fields."""
    if isinstance(new, dict) and isinstance(old, dict):
        return all(key in new and _contains(new[key], value) for key, value in old.items())
    return new == old


def test_format_has_not_changed() -> None:
    for text, command in VERSION_1.items():
        assert decode(text) == command
        assert _contains(json.loads(encode(command)), json.loads(text))
    assert {type(command) for command in VERSION_1.values()} == {*get_args(Command)}
    found = decode_state(
        '{"version": 1, "cluster_id": "", "grants": 2, "lease": null, "starts": '
        '[{"grant": 2, "node": "web1", "positions": {"db": "07/ab"}}]}'
    )
    assert found == State(grants=2, starts=(StartPositions(grant=2, node="web1", positions={"db": "07/ab"}),))


def test_a_start_is_confirmed_also_after_its_grant() -> None:
    starts = tuple(StartPositions(grant=grant, node="web1", positions={}, session="s1") for grant in (1, 2))
    state = State(grants=2, starts=starts)
    assert apply(state, encode(ConfirmStart(session="other", grant=1))).state == state
    confirmed = apply(state, encode(ConfirmStart(session="s1", grant=1))).state
    assert confirmed != state, "a node keeps only a state that differs"
    assert [start.is_confirmed for start in confirmed.starts] == [True, False]


@dataclass
class Member:
    """A node. Its log has the first `stored` entries of the cluster's log, of which the first `applied` are applied."""

    stored: int
    applied: int
    state: State
    timer: ExpiryTimer
    votes_at: float


@dataclass(frozen=True)
class Proposal:
    """`at` is the time of the request."""

    command: Command
    at: float


names_of_nodes = st.sampled_from(NODES)
# The nodes that store an entry, in addition to the leader.
quorums = st.sampled_from([NODES[:2], NODES[1:], NODES[::2], NODES])
delays = st.sampled_from([0, 0, 1, 2])


class Cluster(RuleBasedStateMachine):
    """Three nodes with the log in memory. A node that restarts loses its log, and does not vote at first.

    `acts_until` has the time until which each holder may acknowledge writes: the latest end of its committed acquire
    and renewals, each counted from its request, or the time at which it stepped down.
    """

    def __init__(self) -> None:
        super().__init__()
        self.now = 1000.0
        self.log: list[Proposal] = []
        self.proposals: list[Proposal] = []
        self.members = {name: self.started(votes_at=0.0) for name in NODES}
        self.leader: str | None = NODES[0]
        self.acts_until: dict[tuple[str, int], float] = {}
        self.sessions = 0

    def started(self, votes_at: float) -> Member:
        return Member(0, 0, State(), ExpiryTimer(), votes_at)

    @initialize()
    def start(self) -> None:
        self.acquire(NODES[0], 0, NODES)

    @property
    def holder(self) -> HeldLease | None:
        """The lease in the leader's state."""
        return self.members[self.leader].state.lease if self.leader else None

    @precondition(lambda self: self.holder is None)
    @rule(name=names_of_nodes, delay=delays, quorum=quorums)
    def acquire(self, name: str, delay: int, quorum: Sequence[str]) -> None:
        """Request the lease for a node that considers it free."""
        state = self.members[name].state
        if state.lease is None:
            self.sessions += 1
            self.propose(acquire(name, f"s{self.sessions}", state.grants), delay, quorum)

    @precondition(lambda self: self.holder is not None)
    @rule(seconds=st.sampled_from([SHORTEST.ttl, 2.0, TTL]), delay=delays, quorum=quorums)
    def renew(self, seconds: float, delay: int, quorum: Sequence[str]) -> None:
        lease = self.holder
        assert lease is not None
        self.propose(Renew(session=lease.session, grant=lease.grant, seconds=seconds), delay, quorum)

    @precondition(lambda self: self.holder is not None)
    @rule(to=names_of_nodes, is_handoff=st.booleans(), delay=delays, quorum=quorums)
    def step_down(self, to: str, is_handoff: bool, delay: int, quorum: Sequence[str]) -> None:
        """Make the holder step down, with or without a handoff to another node."""
        lease = self.holder
        assert lease is not None
        self.acts_until[lease.session, lease.grant] = self.now
        if is_handoff:
            take = TakeOver(session=lease.session, node=to, value=f"{to}'s", ttl=TTL, grant=lease.grant)
            self.propose(take, delay, quorum)
        else:
            self.propose(Release(session=lease.session, grant=lease.grant), delay, quorum)

    @rule(
        seconds=st.sampled_from([0.25, 2 * TIMES.margin, SHORTEST.expiry, TIMES.expiry]), delay=delays, quorum=quorums
    )
    def wait(self, seconds: float, delay: int, quorum: Sequence[str]) -> None:
        self.now += seconds
        for member in self.members.values():
            if command := member.timer.expire_command(member.state, self.now):
                self.propose(command, delay, quorum)

    def propose(self, command: Command, delay: int, quorum: Sequence[str]) -> None:
        """Commit the command now (`delay` 0), now and again later (1), or only later, if at all (2)."""
        proposal = Proposal(command, self.now)
        if delay > 0:
            self.proposals.append(proposal)
        if delay < 2:
            self.commit(proposal, quorum)

    @precondition(lambda self: self.proposals)
    @rule(index=st.integers(0, 20), quorum=quorums)
    def commit_later(self, index: int, quorum: Sequence[str]) -> None:
        self.commit(self.proposals.pop(index % len(self.proposals)), quorum)

    def commit(self, proposal: Proposal, quorum: Sequence[str]) -> None:
        """Store the proposal on the leader and `quorum`. Without a leader it is lost."""
        if self.leader is None:
            return
        self.log.append(proposal)
        for name in {self.leader, *quorum}:
            self.members[name].stored = len(self.log)
        self.catch_up(self.leader, len(self.log))
        self.check(proposal)

    def check(self, proposal: Proposal) -> None:
        """Check that no earlier holder can act, and update `acts_until`."""
        assert self.leader is not None
        state = self.members[self.leader].state
        lease = state.lease
        match proposal.command:
            case Acquire(session=session) | TakeOver(session=session) if lease and lease.session == session:
                holder = (session, lease.grant)
                if holder not in self.acts_until:
                    others = {other: until for other, until in self.acts_until.items() if other != holder}
                    assert all(until <= self.now for until in others.values()), "an earlier holder can still act"
                    self.acts_until[holder] = proposal.at + TTL
            case Renew(session=session, grant=grant, seconds=seconds) if state.holds(session, grant):
                # A holder that has stepped down stays so, although its last renewal is committed.
                if self.acts_until[session, grant] > proposal.at:
                    self.acts_until[session, grant] = max(self.acts_until[session, grant], proposal.at + seconds)

    @precondition(lambda self: self.leader is not None)
    @rule(name=names_of_nodes)
    def follow(self, name: str) -> None:
        self.members[name].stored = len(self.log)
        self.catch_up(name, len(self.log))

    @precondition(lambda self: self.leader is not None)
    @rule(name=names_of_nodes)
    def get_snapshot(self, name: str) -> None:
        assert self.leader is not None
        self.catch_up(self.leader, len(self.log))
        member = self.members[name]
        member.state = self.members[self.leader].state
        member.stored = member.applied = len(self.log)
        member.timer.observe(member.state, self.now, is_restored=True)

    def catch_up(self, name: str, to: int) -> None:
        member = self.members[name]
        for proposal in self.log[member.applied : to]:
            member.state = apply(member.state, encode(proposal.command)).state
            member.timer.observe(member.state, self.now)
        member.applied = max(member.applied, to)

    @rule(name=names_of_nodes)
    def restart(self, name: str) -> None:
        self.members[name] = self.started(votes_at=self.now + TIMES.expiry)
        self.leader = None if self.leader == name else self.leader

    @rule(name=names_of_nodes, voter=names_of_nodes)
    def elect(self, name: str, voter: str) -> None:
        """Elect a node with one other vote. Entries that the new leader does not have are lost."""
        pair = [self.members[name], self.members[voter]]
        if name == voter or any(self.now < member.votes_at for member in pair) or pair[1].stored > pair[0].stored:
            return
        self.leader = name
        length = self.members[name].stored
        del self.log[length:]
        for other, member in self.members.items():
            member.stored = min(member.stored, length)
            if member.applied > length:
                self.restart(other)  # it has applied a lost entry, and restarts (sync_obj.Journal)

    @invariant()
    def at_most_one_holder(self) -> None:
        assert sum(until > self.now for until in self.acts_until.values()) <= 1

    @invariant()
    def states_agree(self) -> None:
        """Nodes that have applied the same entries have the same state."""
        by_applied: dict[int, State] = {}
        for member in self.members.values():
            assert by_applied.setdefault(member.applied, member.state) == member.state


Cluster.TestCase.settings = settings(max_examples=100, stateful_step_count=50, deadline=None)
test_at_most_one_holder: Any = Cluster.TestCase
del Cluster


class TimedState:
    """A node's state, with its expiry timer."""

    def __init__(self) -> None:
        self.timer = ExpiryTimer()
        self.state = State()

    def apply(self, command: Command, now: float) -> None:
        self.state = apply(self.state, encode(command)).state
        self.timer.observe(self.state, now)

    def expire_command(self, now: float) -> Expire | None:
        return self.timer.expire_command(self.state, now)


def test_lagging_node_does_not_end_a_renewed_lease() -> None:
    lagging = TimedState()
    lagging.apply(acquire(), 0.0)
    assert lagging.expire_command(TTL + 0.29) is None
    expire = lagging.expire_command(TTL + 0.31)
    assert expire is not None
    renewed = run(Renew(session="s1", grant=1), state=HELD).state
    assert run(expire, state=renewed) == CommandResult(False, renewed)


@pytest.mark.parametrize("wait", [lambda node: node.apply(Renew(session="s1", grant=1), 3.0), lambda node: None])
def test_timer_starts_when_the_last_renewal_is_applied(wait: Callable[[TimedState], None]) -> None:
    node = TimedState()
    node.apply(acquire(), 0.0)
    wait(node)
    renewals = node.state.lease.renewals if node.state.lease else 0
    assert (node.expire_command(3.31) is None) == (renewals == 1)
    assert node.expire_command(6.31) == Expire(session="s1", grant=1, renewals=renewals)


def test_timer_restarts_with_a_snapshot() -> None:
    node = TimedState()
    node.apply(acquire(), 0.0)
    node.timer.observe(node.state, 3.0, is_restored=True)
    assert node.expire_command(6.29) is None
    assert node.expire_command(6.31) is not None


def test_expiry_is_not_proposed_more_often_than_each_retry() -> None:
    node = TimedState()
    node.apply(acquire(), 0.0)
    assert [node.expire_command(now) is not None for now in (3.31, 3.35, 3.40, 3.42)] == [True, False, False, True]


def test_timer_uses_the_ttl_of_the_lease() -> None:
    node = TimedState()
    node.apply(replace(acquire(), ttl=10.0), 0.0)
    assert node.expire_command(10.9) is None
    assert node.expire_command(11.1) is not None


def test_a_short_renewal_ends_no_earlier_one() -> None:
    node = TimedState()
    node.apply(acquire(), 0.0)
    node.apply(Renew(session="s1", grant=1, seconds=1.3), 0.25)
    assert node.timer.seconds_left(node.state, 0.25) == pytest.approx(3.05)
    node.apply(Renew(session="s1", grant=1, seconds=1.3), 3.0)
    assert node.timer.seconds_left(node.state, 3.0) == pytest.approx(1.5)
    # A snapshot may hide a long renewal.
    node.timer.observe(node.state, 3.0, is_restored=True)
    assert node.timer.seconds_left(node.state, 3.0) == pytest.approx(3.3)
