"""Lease expiry, and when a node may vote. Pure functions of time.

All times are seconds, and are never compared with another machine's. A holder's deadline is a time of CLOCK_BOOTTIME,
which includes suspends. ExpiryTimer and VotePermission get the time of steady_clock.py, which does not jump.
"""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from enum import Enum, auto

from litefs_django.cluster.raft.rules.state import Expire, State

# Seconds to wait for Raft. Requests need a bound here: LiteFS's client has no timeout (consul.go:300).
ANSWER = 0.75
# Seconds between two attempts.
RETRY = 0.1
# Seconds after which committed entries that are not applied count as stuck.
STALL_TIMEOUT = 1.0
# Seconds that StallDetector counts between two calls, at most.
MAX_STALL_STEP = 0.3
# Seconds that a node waits for others that have data: with --bootstrap, or as the fixed primary.
BOOTSTRAP_DELAY = 3.0
# Seconds in which a node may take the lease after `litefs_promote --accept-data-loss`.
LOSS_ACCEPTED_FOR = 7.0
# Seconds after which a node that cannot vote recommends --bootstrap.
MEMBERS_LOST_AFTER = 30.0

# A renewal leaves this many times as long for the next one as the slowest recent one has needed.
_RESERVE = 2.5
# The number of renewals that count as recent: half a minute of the default lease.
_RECENT = 120


@dataclass(frozen=True, slots=True)
class LeaseTimes:
    """Durations that follow from the length of a lease (`ttl`, in seconds, more than 1.2)."""

    ttl: float

    @property
    def margin(self) -> float:
        """Seconds by which clocks, signals and schedulers may be late."""
        return max(0.2, self.ttl / 10)

    @property
    def expiry(self) -> float:
        """Seconds from when a node applies a renewal until it considers the lease expired.

        The holder's deadline is over by then: it counts TTL from its request, which was before any node applied it.
        """
        return self.ttl + self.margin

    @property
    def renewal_window(self) -> float:
        """Seconds from LiteFS's request for a renewal until `renewal_cutoff`, at least. It asks within TTL/2."""
        return self.ttl / 2 - 2 * self.margin

    def confirmation(self, commit_time: float = 0.0) -> float:
        """Return the seconds in which an acquired lease must be confirmed. That takes two commands.

        LiteFS sends its first renewal up to TTL/2 after the answer (store.go, monitorLeaseAsPrimary), and that must be
        before `renewal_cutoff`.
        """
        return min(ANSWER + 2 * commit_time, self.renewal_window)

    @property
    def commit_lock_margin(self) -> float:
        """Seconds before the deadline at which commits are blocked, so that none is running at `renewal_cutoff`."""
        return 2.25 * self.margin

    def renewal_cutoff(self, deadline: float) -> float:
        """Return the time at which an unconfirmed renewal is refused, so that LiteFS steps down before the deadline."""
        return deadline - 2 * self.margin


class RenewalLength:
    """Chooses the length of each renewal: the shortest one that the holder can safely keep up with.

    A short lease means a quick failover. But a far majority, lost packets or a machine that stalls must not cost it.
    """

    def __init__(self, shortest: LeaseTimes, longest: LeaseTimes) -> None:
        self._shortest = shortest
        self._longest = longest
        self._needed: deque[float] = deque(maxlen=_RECENT)

    def observe(self, needed: float) -> None:
        """Record the seconds from the proposal of one renewal until the next one was confirmed."""
        self._needed.append(needed)

    def choose(self, *, is_leader: bool) -> float:
        """Return the seconds for the next renewal."""
        if not is_leader:
            # If the leader fails, the lease has to outlast an election.
            return self._longest.ttl
        wanted = _RESERVE * max(self._needed, default=0.0) + 2 * self._shortest.margin
        return min(max(wanted, self._shortest.ttl), self._longest.ttl)


class ExpiryTimer:
    """The time at which the lease expires on this node. Within a grant, it never becomes earlier."""

    def __init__(self) -> None:
        self._grant: int | None = None
        self._renewals = 0
        self._expires_at = 0.0
        self._proposed_at = 0.0  # of the last Expire for this renewal

    def observe(self, state: State, now: float, *, is_restored: bool = False) -> None:
        """Extend the time if `state` has a new grant or renewal, or is restored from a snapshot.

        Call this right after each change of the state.
        """
        lease = state.lease
        if lease is None:
            self._grant = None
            return
        if lease.grant != self._grant or is_restored:
            # A snapshot hides the earlier renewals, and one of them may end later than the last.
            self._expires_at = now + LeaseTimes(lease.ttl).expiry
        elif lease.renewals != self._renewals:
            # The holder keeps the deadline of a longer renewal, and a short one may be applied late.
            self._expires_at = max(self._expires_at, now + LeaseTimes(lease.renewed_for or lease.ttl).expiry)
        else:
            return
        self._grant = lease.grant
        self._renewals = lease.renewals
        self._proposed_at = 0.0

    def postpone(self, state: State, now: float, left: float) -> None:
        """Do not expire the lease before the holder's deadline, which is in `left` seconds by the holder's clock."""
        if state.lease is not None and left > 0:
            self._expires_at = max(self._expires_at, now + min(left, state.lease.ttl))

    def seconds_left(self, state: State, now: float) -> float | None:
        """Return the seconds until the lease expires without a renewal; None if no node holds it."""
        if state.lease is None:
            return None
        return max(0.0, self._expires_at - now)

    def expire_command(self, state: State, now: float) -> Expire | None:
        """Return the command to propose if the lease has expired, at most once per RETRY seconds."""
        lease = state.lease
        if lease is None or self.seconds_left(state, now) or now < self._proposed_at + RETRY:
            return None
        self._proposed_at = now
        return Expire(session=lease.session, grant=lease.grant, renewals=lease.renewals)


class StallDetector:
    """Detects a number that has not changed for `timeout` seconds.

    Each call counts MAX_STALL_STEP seconds at most, so a process that was stopped is not stalled when it resumes.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._number = -1
        self._called_at = 0.0
        self._waited = 0.0

    def is_stalled(self, number: int, now: float, *, is_due: bool = True) -> bool:
        """Return True if the number is stalled. Call this regularly. `is_due` is False while no change is expected."""
        if not is_due or number != self._number:
            self._number = number
            self._waited = 0.0
        else:
            self._waited += min(now - self._called_at, MAX_STALL_STEP)
        self._called_at = now
        return self._waited > self._timeout


class VoteReason(Enum):
    VOTING = auto()
    NOT_A_MEMBER = auto()
    FORKED = auto()
    WAITING_FOR_MEMBERS = auto()
    MEMBERS_LOST = auto()
    NOT_CONNECTED = auto()
    JUST_STARTED = auto()


@dataclass(frozen=True, slots=True)
class VoteStatus:
    """Explains in `text` why a node votes or does not. `missing` are the members that it waits for."""

    reason: VoteReason
    text: str = field(compare=False)
    missing: tuple[str, ...] = ()

    @property
    def is_voting(self) -> bool:
        return self.reason is VoteReason.VOTING


class VotePermission:
    """Decides when a node that has started may vote and campaign.

    The log is in memory, so the node may have forgotten a renewal that it confirmed. It votes only once the lease of
    that renewal must have expired. DESIGN.md explains the rules: "The log is in memory" for a node with its Raft file,
    "Starting" for one without.

    `peers` are the names of the other nodes, `has_vote_record` is True if the Raft file has this node's last vote,
    `started` is the time of the start. With `is_bootstrap` nodes that do not answer count as empty. With `is_fixed`,
    the fixed primary is the only member. The caller updates `is_member` and `is_only_member` when the member list
    changes.
    """

    def __init__(
        self,
        times: LeaseTimes,
        peers: Collection[str],
        *,
        has_vote_record: bool,
        is_bootstrap: bool,
        started: float,
        is_fixed: bool = False,
    ) -> None:
        self.is_admitted = False
        self.is_member = True
        self.is_only_member = False
        self.has_met_fork = False  # set by the caller, and never reset
        self.has_vote_record = has_vote_record
        self.term = 0  # the highest term of any member
        self._peers = frozenset(peers)
        self._heard: set[str] = set()  # the peers that have sent a hello
        self._empty: set[str] = set()  # those of them that had never voted
        self._is_bootstrap = is_bootstrap
        self._is_fixed = is_fixed
        self._has_caught_up = False
        self._members_lost_at = started + MEMBERS_LOST_AFTER
        self._bootstrap_at = started + BOOTSTRAP_DELAY
        self._leases_expired_at = started + times.expiry

    def on_hello(self, peer: str, term: int, *, has_vote_record: bool) -> None:
        """Record a member's term, and whether it has a vote record."""
        self._heard.add(peer)
        self.term = max(self.term, term)
        if not has_vote_record and not term:
            # Permanently: the member may start to vote before this node has heard from the others.
            self._empty.add(peer)

    def on_caught_up(self) -> None:
        """Record that this node has applied a barrier that it proposed after its start."""
        self._has_caught_up = True

    @property
    def needs_catch_up(self) -> bool:
        """True while `on_caught_up` would make a difference."""
        return not self.has_vote_record and not self._has_caught_up

    def try_to_admit(self, now: float) -> bool:
        """Update `is_admitted`, and return it. Once True, it stays True until a removal or a fork."""
        if not self.is_member or self.has_met_fork:
            self.is_admitted = False
        elif not self.is_admitted:
            self.is_admitted = self._decide(now)
        return self.is_admitted

    def _decide(self, now: float) -> bool:
        if self._is_fixed:
            # Only the replicas' hellos can show that this node has old data.
            return self._heard >= self._peers or now >= self._bootstrap_at
        if self.is_only_member and self.has_vote_record:
            # No other node can hold a lease that this one has forgotten.
            return True
        if self.has_vote_record or self._has_caught_up:
            return now >= self._leases_expired_at
        if self._empty >= self._peers:
            # The cluster is new: no node has ever voted.
            return True
        if self._is_bootstrap and self._heard <= self._empty:
            return now >= self._bootstrap_at
        # This node may have lost its last vote. It needs the terms of all others, to vote only in higher ones.
        return now >= self._leases_expired_at and (self._is_bootstrap or self._heard >= self._peers)

    def status(self, now: float) -> VoteStatus:
        """Return the reason why the node votes or does not."""
        if self.is_admitted:
            return VoteStatus(VoteReason.VOTING, "This node votes.")
        if self.has_met_fork:
            text = "This node does not vote until it restarts: another node has changed the members with --bootstrap."
            return VoteStatus(VoteReason.FORKED, text)
        if self._is_fixed and not self.is_member:
            return VoteStatus(VoteReason.NOT_A_MEMBER, 'Only LITEFS["PRIMARY"] votes.')
        if self._is_fixed:
            return VoteStatus(VoteReason.JUST_STARTED, "This node has just started, and waits for its replicas.")
        if not self.is_member:
            text = "This node is not a member, so it does not vote. To add it, run: manage.py litefs_members --add NODE"
            return VoteStatus(VoteReason.NOT_A_MEMBER, text)
        missing = sorted(self._peers - self._heard)
        if missing and self.needs_catch_up and not self._is_bootstrap:
            text = f"The first start needs all nodes, or a leader. Waiting for {', '.join(missing)}."
            if now < self._members_lost_at:
                return VoteStatus(VoteReason.WAITING_FOR_MEMBERS, text, tuple(missing))
            is_majority = 2 * len(missing) >= len(self._peers) + 1
            first = "remove them from NODES, then " if is_majority else ""
            advice = f"If these nodes are lost for good, {first}restart litefs_run with --bootstrap."
            return VoteStatus(VoteReason.MEMBERS_LOST, f"{text} {advice}", tuple(missing))
        votes_at = self._leases_expired_at
        if self._is_bootstrap:
            votes_at = max(votes_at, self._bootstrap_at)
        left = votes_at - now
        if left <= 0:
            return VoteStatus(VoteReason.NOT_CONNECTED, "This node does not vote: it is not connected to another node.")
        return VoteStatus(VoteReason.JUST_STARTED, f"This node has just started and votes in {left:.1f} s.")
