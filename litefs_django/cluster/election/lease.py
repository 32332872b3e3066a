"""Acquires, renews and releases the lease for this node's LiteFS.

LiteFS is the primary from when it gets the lease until a renewal is refused, or gets no answer for longer than the TTL.
So an uncertain result is never reported as success, and a renewal that cannot be confirmed in time is refused before
the deadline. Renewals and releases have timeouts. A request to acquire the lease has no overall limit: it may replay
the spool, wait for other nodes, and write to the disk.

A *session* is the id under which LiteFS asks for the lease. It stays the same when LiteFS hands the lease to another
node. A *grant* is the number of one node's period as the holder.

A session goes through these states on this node:

1. Acquiring, while its Acquire or TakeOver is proposed.
2. Holding (`local_lease`), once that is confirmed.
3. Ended, after a release, or after an uncertain result. Raft may still apply its commands later. So an ended session
   is refused from then on, and a late grant to it is released. Only a handoff to this node revives it.

Other requests and changes of the state can run at each `await`, so the code checks the session again afterwards.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from litefs_django.cluster.election.candidacy import Candidacy
from litefs_django.cluster.raft.local_member import LocalMember, now
from litefs_django.cluster.raft.proposals import (
    catch_up,
    propose,
    propose_and_confirm,
    take_leadership,
    wait_for_leader,
)
from litefs_django.cluster.raft.rules.in_sync import NO_RECORD, InSync
from litefs_django.cluster.raft.rules.state import (
    Acquire,
    CommandResult,
    ConfirmStart,
    HeldLease,
    Release,
    Renew,
    SetClusterId,
    StartPositions,
    TakeOver,
    UpdateInSync,
)
from litefs_django.cluster.raft.rules.timing import ANSWER, RETRY, RenewalLength
from litefs_django.litefs.positions import Positions, format_positions
from litefs_django.system.event_loop import BackgroundTasks

logger = logging.getLogger(__name__)

# Ended sessions that are remembered.
_SESSIONS = 1000
# If a Raft command takes more seconds than this, renew once more between LiteFS's requests, in case of packet loss.
_SLOW_COMMIT = 0.05
# Seconds between two attempts to renew. The shortest lease leaves little more than half a second for all of them.
_RENEWAL_RETRY = 0.01


class LeaseOutcome(Enum):
    DONE = auto()
    REFUSED = auto()
    UNKNOWN = auto()  # no majority has answered: the request may still take effect

    @classmethod
    def of(cls, result: CommandResult | None) -> LeaseOutcome:
        if result is None:
            return cls.UNKNOWN
        return cls.DONE if result.is_done else cls.REFUSED


@dataclass(slots=True)
class LocalLease:
    """The lease of this node's LiteFS. It may acknowledge writes until `deadline` (CLOCK_BOOTTIME, seconds).

    `proposed` is the time at which the last confirmed command for it was proposed.
    """

    session: str
    grant: int
    proposed: float
    deadline: float


@dataclass(eq=False)
class LeaseService:
    """Carries out LiteFS's requests (consul_api.py) with Raft's commands. Used in the event loop."""

    member: LocalMember
    candidacy: Candidacy
    read_last: Callable[[], Positions]  # at which LiteFS has stopped. Blocks, and may raise OSError.
    store_start: Callable[[int, Positions], None]  # gets State.grants and this node's positions. Blocks like read_last.
    publish_deadline: Callable[[float], None]  # called before LiteFS gets the lease, and with 0.0 once it is lost
    cut_replication: Callable[[str], None]  # called with the last holder when the holder changes
    read_confirmed: Callable[[], Positions | None] = lambda: None  # by all standbys; None without SYNCHRONOUS_MODE
    on_grant: Callable[[int], None] = lambda grant: None  # gets this node's grant, or 0, before each `publish_deadline`
    inherited_deadline: float = math.inf  # the last one that an earlier lease process has published

    def __post_init__(self) -> None:
        # The last confirmed lease, until `on_change` finds that it has ended, and clears its deadline.
        self.published_lease: LocalLease | None = None
        self._holder: tuple[str, int] | None = None  # node and grant at the last call of `on_change`
        self._last_held: int | None = None  # the last grant that this process has held
        self._has_caught_up = False  # False while this new process may still be applying past grants
        self._cluster_id = ""  # the id that LiteFS has read last
        self._ended: dict[str, None] = {}  # the ended sessions, as a set that keeps the oldest first
        self._acquiring: set[str] = set()  # the acquiring sessions
        self._releasing: int | None = None  # the last grant for which `_release_until_known` was started
        self._proposed_records: list[tuple[int, InSync]] = []  # with the grant in which they were proposed
        self._length = RenewalLength(self.member.shortest_times, self.member.times)
        self._tasks = BackgroundTasks()

    @property
    def local_lease(self) -> LocalLease | None:
        """The lease of this node; None if it does not hold the lease."""
        lease = self.published_lease
        return lease if lease and self.member.state.holds(lease.session, lease.grant) else None

    def on_change(self) -> None:
        """End the replication and the deadline of a past grant. Call this after each change of the state or peers."""
        self.candidacy.on_change()
        lease = self.member.state.lease
        self._cut_past_replication(lease)
        if self.published_lease is not None and self.local_lease is None:
            self.published_lease = None
            self._publish(0.0)
        if lease is None:
            return
        if lease.node != self.member.name:
            # Until the state is current, the deadline of the previous lease process may still be valid.
            if self._has_caught_up:
                self._publish(0.0)
        elif lease.session in self._ended and self.published_lease is None:
            # The acquire was committed after LiteFS had been refused. (A lease that LiteFS has held is released by
            # LiteFS itself, which may acknowledge writes until then.)
            self._tasks.start(self._propose_release(lease))

    def _cut_past_replication(self, lease: HeldLease | None) -> None:
        holder = None if lease is None else (lease.node, lease.grant)
        if self._holder is not None and holder != self._holder:
            last_node, _ = self._holder
            self.cut_replication(last_node)
        self._holder = holder

    def _publish(self, deadline: float) -> None:
        # The grant comes first: Standby has to forget the last one's TXIDs before the deadline allows any commit.
        lease = self.local_lease
        self.on_grant(lease.grant if lease else 0)
        self.publish_deadline(deadline)

    async def wait_until_current(self) -> None:
        """Return once the state is current: a new process first applies all past grants."""
        while not await self.ensure_current():
            await asyncio.sleep(RETRY)

    async def ensure_current(self) -> bool:
        """Return True if the state has been current since the start of this process. Otherwise, try to catch up."""
        if not self._has_caught_up:
            result = await catch_up(self.member)
            if result is not None:
                self._has_caught_up = True
                self.on_change()
        return self._has_caught_up

    # The cluster id.

    def read_cluster_id(self) -> str:
        """Return LiteFS's cluster id, or "". Until LiteFS has read the current one, it does not get the lease."""
        self._cluster_id = self.member.cluster_id
        return self._cluster_id

    async def write_cluster_id(self, cluster_id: str) -> bool:
        """Retry until the result is known: LiteFS stores its id only then, and cannot become the primary without it."""
        until = now() + 2 * ANSWER
        while now() < until:
            result = await propose(self.member, SetClusterId(cluster_id=cluster_id), now() + ANSWER)
            if result is not None:
                return result.is_done
            await asyncio.sleep(RETRY)
        return False

    # LiteFS's requests.

    async def acquire(self, session: str, value: str) -> LeaseOutcome:
        """Acquire the free lease, or take it over from the node that hands it to this one in the same session."""
        member = self.member
        if not member.is_member:
            return LeaseOutcome.REFUSED
        await wait_for_leader(member)
        lease = member.state.lease
        if lease and lease.session == session and lease.node != member.name:
            return await self._take_over(lease, value)
        return await self._acquire_free_lease(session, value)

    async def _take_over(self, lease: HeldLease, value: str) -> LeaseOutcome:
        # This node may have held the lease in this session before.
        self._ended.pop(lease.session, None)
        await self._replace_far_leader()
        await self.candidacy.update_positions()
        command = TakeOver(
            session=lease.session,
            node=self.member.name,
            value=value,
            ttl=self.member.times.ttl,
            grant=lease.grant,
            positions=format_positions(self.candidacy.positions or {}),
            in_sync=self.member.in_sync,
            is_synchronous=self.member.is_synchronous,
            # A switchover blocks commits, and hands the lease only to a node that has caught up.
            has_all_acknowledged=True,
        )
        return await self._get_lease(command)

    async def _acquire_free_lease(self, session: str, value: str) -> LeaseOutcome:
        """Acquire the lease if this node has the newest data, and no better node takes it."""
        member = self.member
        candidacy = self.candidacy
        state = member.state
        if state.lease or session in self._ended or self._cluster_id != member.cluster_id:
            return LeaseOutcome.REFUSED
        if candidacy.declines_lease():
            return LeaseOutcome.REFUSED
        # This first check also applies the spool, and announces the positions that the other nodes wait for.
        record = await candidacy.find_record()
        if record is None:
            return LeaseOutcome.REFUSED
        has_better = await candidacy.wait_for_better()
        if has_better:
            return LeaseOutcome.REFUSED
        await self._replace_far_leader()
        # The record, the positions and the lease may have changed during the wait.
        record = await candidacy.find_record()
        if record is None or member.state.lease or session in self._ended:
            return LeaseOutcome.REFUSED
        if candidacy.awaits_complete_node():
            return LeaseOutcome.REFUSED
        command = Acquire(
            session=session,
            node=member.name,
            value=value,
            ttl=member.times.ttl,
            # With the number from before the wait, the command fails if another node has been the primary since.
            after=state.grants,
            cluster_id=self._cluster_id,
            positions=format_positions(candidacy.positions or {}),
            in_sync=record,
            is_synchronous=member.is_synchronous,
            has_all_acknowledged=self._last_held == state.grants or candidacy.has_all_acknowledged(),
        )
        return await self._get_lease(command)

    @property
    def _confirmation_timeout(self) -> float:
        return self.member.times.confirmation(self.member.commit_time)

    async def _replace_far_leader(self) -> None:
        """Become the leader if the two commands of a grant could take too long through the present one."""
        commit_time = self.member.commit_time
        if 2 * commit_time > self._confirmation_timeout / 2:
            await take_leadership(self.member, ANSWER + commit_time, is_optional=False)

    async def _get_lease(self, command: Acquire | TakeOver) -> LeaseOutcome:
        """Propose the command. LiteFS gets DONE only once the grant is confirmed, and its start is stored."""
        session = command.session
        # The deadline counts from the proposal, which is before any node starts its expiry timer.
        proposed = now()
        until = proposed + self._confirmation_timeout
        self._acquiring.add(session)
        result = await propose_and_confirm(self.member, command, until)
        if result is not None and result.is_done:
            is_stored = await self._try_to_store_start(result.state.grants, until)
            if not is_stored:
                # LiteFS must not get this grant, so handle it like an uncertain one.
                result = None
        self._acquiring.discard(session)
        if result is None:
            self._end_for_good(session)
            # Raft may still have granted the lease. If so, this call leads to its release.
            self.on_change()
            return LeaseOutcome.UNKNOWN
        if session in self._ended or not result.is_done or result.state.lease is None:
            return LeaseOutcome.REFUSED
        grant = result.state.lease.grant
        self._hold(LocalLease(session, grant, proposed, proposed + self.member.times.ttl))
        # LiteFS first renews up to TTL/2 after this answer: too late to confirm that in time if the grant took long.
        self._tasks.start(self._propose_renewal(session, grant, now() + self._confirmation_timeout))
        return LeaseOutcome.DONE

    async def _try_to_store_start(self, grants: int, until: float) -> bool:
        """Return True if the positions at this start are stored in time (replication/DESIGN.md)."""
        try:
            # This write has no timeout. While it hangs, LiteFS gets no answer, and so does not become the primary.
            await asyncio.to_thread(self.store_start, grants, self.candidacy.positions or {})
        except OSError as error:
            logger.error("Refused the lease: cannot store this node's positions: %s", error)
            return False
        return now() <= until

    def _hold(self, local_lease: LocalLease) -> None:
        self.published_lease = local_lease
        self._last_held = local_lease.grant
        # The lease may have ended since it was confirmed. `on_change` has then cleared the deadline already.
        if self.local_lease is not None:
            self.member.own_deadline = local_lease.deadline
            self._publish(local_lease.deadline)

    def _extend(self, renewed: LocalLease) -> None:
        """Hold the lease after a renewal. An earlier one may end later, or may have been confirmed later."""
        last = self.local_lease
        if last is not None and last.grant == renewed.grant:
            self._length.observe(now() - last.proposed)
            renewed.proposed = max(renewed.proposed, last.proposed)
            renewed.deadline = max(renewed.deadline, last.deadline)
        self._hold(renewed)

    async def renew(self, session: str) -> LeaseOutcome:
        """Renew the lease, unless it is lost."""
        member = self.member
        lease = member.state.lease
        if lease and lease.session == session and lease.node != member.name:
            # This is a handoff. LiteFS continues with an acquire (consul.go, AcquireExisting).
            return LeaseOutcome.DONE
        if session in self._ended:
            return LeaseOutcome.REFUSED
        local_lease = self.local_lease
        if local_lease and local_lease.session == session:
            return await self._renew_before_deadline(local_lease)
        return await self._renew_without_deadline(session)

    async def _renew_without_deadline(self, session: str) -> LeaseOutcome:
        """Renew a lease that may have been granted before this process started."""
        member = self.member
        lease = member.state.lease
        if lease is None or lease.session != session:
            # This process may not have applied the grant yet. It may wait for a leader as long as a renewal may take.
            result = await catch_up(member, max(ANSWER / 2, member.times.renewal_window))
            if result is None:
                return LeaseOutcome.UNKNOWN
            lease = result.state.lease
        if lease is None or lease.session != session or lease.node != member.name:
            return LeaseOutcome.REFUSED
        # After the cutoff, the supervisor kills LiteFS. A request that it has left behind must not delay the failover.
        cutoff = member.shortest_times.renewal_cutoff(self.inherited_deadline)
        outcome = await self._propose_renewal(session, lease.grant, min(cutoff, now() + self._renewal_timeout))
        return LeaseOutcome.REFUSED if outcome is LeaseOutcome.UNKNOWN and now() >= cutoff else outcome

    async def _renew_before_deadline(self, lease: LocalLease) -> LeaseOutcome:
        """Renew a lease whose deadline is known. Refuse in time for LiteFS to step down if no majority answers."""
        outcome = await self._propose_renewal(lease.session, lease.grant, self._cutoff(lease))
        if outcome is LeaseOutcome.UNKNOWN:
            self._end_for_good(lease.session)
            logger.warning("Lost the lease (no majority confirmed the renewal in time), now a replica")
            return LeaseOutcome.REFUSED
        if outcome is LeaseOutcome.DONE:
            await self._prepare_next_renewal()
        return outcome

    async def _prepare_next_renewal(self) -> None:
        member = self.member
        if member.commit_time > _SLOW_COMMIT and member.times == member.shortest_times:
            # Commits are slow, and this lease cannot grow. So renew again before LiteFS's next request.
            asyncio.get_running_loop().call_later(member.times.ttl / 4, self.renew_now)
        # LiteFS also renews right before a handoff, whose TakeOver an election would lose. So LiteFS has to wait.
        if not member.has_successor:
            await take_leadership(member, self._confirmation_timeout, is_optional=True)

    def _cutoff(self, lease: LocalLease) -> float:
        return self.member.shortest_times.renewal_cutoff(lease.deadline)

    def renew_now(self) -> None:
        """Renew this node's lease now, and not only when LiteFS asks. Return at once."""
        if lease := self.local_lease:
            self._tasks.start(self._propose_renewal(lease.session, lease.grant, self._cutoff(lease)))

    @property
    def _renewal_timeout(self) -> float:
        """Seconds for one attempt: time for its two commands, Renew and Barrier, and for a third one as a reserve."""
        return ANSWER / 2 + 3 * self.member.commit_time

    async def _propose_renewal(self, session: str, grant: int, until: float) -> LeaseOutcome:
        """Repeat the renewal until its result is known. Each attempt counts the new deadline from its own start."""
        while True:
            proposed = now()
            if proposed >= until:
                return LeaseOutcome.UNKNOWN
            seconds = self._length.choose(is_leader=self.member.raft_leader == self.member.name)
            renewal = Renew(session=session, grant=grant, seconds=seconds)
            result = await propose_and_confirm(self.member, renewal, min(until, proposed + self._renewal_timeout))
            if result is not None:
                if result.is_done:
                    self._extend(LocalLease(session, grant, proposed, proposed + seconds))
                return LeaseOutcome.of(result)
            await asyncio.sleep(min(_RENEWAL_RETRY, max(0.0, until - now())))

    async def release(self, session: str) -> LeaseOutcome:
        """Release the lease. If LiteFS has stopped in an orderly way, others need its last transactions.

        Otherwise (it has died, or a renewal was refused) they take over as if the machine had failed: this node may
        not be able to be the primary again.
        """
        lease = self.member.state.lease
        is_orderly = self.local_lease is not None and session not in self._ended
        self._end_for_good(session)
        if lease is None or lease.session != session:
            return LeaseOutcome.REFUSED
        record = await self._stopped_record(lease.grant) if is_orderly else NO_RECORD
        return await self._propose_release(lease, record)

    async def _stopped_record(self, grant: int) -> InSync:
        """Return the record with the positions at which this primary has stopped. It is the last one of the grant."""
        try:
            async with asyncio.timeout(ANSWER / 2):
                last = await asyncio.to_thread(self.read_last)
        except (OSError, TimeoutError) as error:
            logger.warning("Cannot read the last positions: %s", error)
            return NO_RECORD
        record = self.member.in_sync.after_proposals(self.possible_records())
        stopped = record.stopped(self.member.name, format_positions(last), self.read_confirmed())
        # A proposed record may become valid first. The last commits must still wait for the standbys in this one.
        self._proposed_records.append((grant, stopped))
        return stopped

    async def _propose_release(self, lease: HeldLease, in_sync: InSync = NO_RECORD) -> LeaseOutcome:
        if lease.node != self.member.name:
            return LeaseOutcome.REFUSED
        release = Release(session=lease.session, grant=lease.grant, in_sync=in_sync)
        outcome = LeaseOutcome.of(await propose(self.member, release, now() + ANSWER))
        if outcome is LeaseOutcome.UNKNOWN and self._releasing != lease.grant:
            self._releasing = lease.grant
            self._tasks.start(self._release_until_known(release))
        return outcome

    async def _release_until_known(self, release: Release) -> None:
        """Propose the release again until the lease is free: LiteFS has left, and does not ask again."""
        while self.member.state.holds(release.session, release.grant):
            await propose(self.member, release, now() + ANSWER)
            await asyncio.sleep(RETRY)

    def _end_for_good(self, session: str) -> None:
        self._ended[session] = None
        if len(self._ended) > _SESSIONS:
            oldest = next(iter(self._ended))
            del self._ended[oldest]

    # Requests of this node's supervisor and of the lease process.

    async def on_litefs_exit(self, until: float) -> LeaseOutcome:
        """Release the lease of a LiteFS that has ended, unless `until` is over.

        A lease in an unknown session may belong to another machine with this node's name, so it is left to expire.
        """
        if now() > until:
            return LeaseOutcome.UNKNOWN
        # A grant that is confirmed from now on has no LiteFS to use it.
        for session in self._acquiring:
            self._end_for_good(session)
        result = await catch_up(self.member)
        if result is None or now() > until:
            return LeaseOutcome.UNKNOWN
        lease = result.state.lease
        if lease is None or not self._is_own(lease):
            return LeaseOutcome.REFUSED
        # Ending the session first tells `release` that the stop was not orderly.
        self._end_for_good(lease.session)
        return await self.release(lease.session)

    def _is_own(self, lease: HeldLease) -> bool:
        """Return True if this process has handled the session of the current lease."""
        return self.local_lease is not None or lease.session in self._ended or lease.session in self._acquiring

    async def update_in_sync(self, record: InSync) -> bool:
        """Replace the record of the in-sync nodes. Return True once the new one is valid."""
        lease = self.local_lease
        # No record may follow that of `_stopped_record`.
        if lease is None or lease.session in self._ended:
            return False
        self._proposed_records.append((lease.grant, record))
        update = UpdateInSync(session=lease.session, grant=lease.grant, in_sync=record)
        until = now() + ANSWER + self.member.commit_time
        return LeaseOutcome.of(await propose(self.member, update, until)) is LeaseOutcome.DONE

    async def confirm_start(self, start: StartPositions) -> None:
        """Try to tell all nodes that the standbys have this start, so that the last primary's commits can return."""
        if start.grant != self.candidacy.inexact_start:
            command = ConfirmStart(session=start.session, grant=start.grant)
            await propose(self.member, command, now() + ANSWER + self.member.commit_time)

    def possible_records(self) -> list[InSync]:
        """Return the valid record of the in-sync nodes, and those that may still replace it: some are applied late."""
        state = self.member.state
        self._proposed_records = [
            (grant, record)
            for grant, record in self._proposed_records
            if grant == state.grants and record.version > state.in_sync.version
        ]
        return [state.in_sync, *(record for _, record in self._proposed_records)]
