"""Decides if this node may become the primary while there is none, and prefers the most advanced node.

Each time LiteFS asks for the free lease, lease.py calls these methods in this order:

1. `declines_lease`: this node lets others try first.
2. `find_record`: its data allows it to become the primary.
3. `wait_for_better`: no better node is about to take the lease. This may fetch transactions, so step 2 is repeated.
4. `awaits_complete_node`: a node that has the last primary's final transactions may still come.

Only step 2 refuses for good. The others refuse for a limited time, and LiteFS asks again.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import NamedTuple

from litefs_django.cluster.raft.links.hello import NOT_ANNOUNCED, Hello
from litefs_django.cluster.raft.local_member import LocalMember, now
from litefs_django.cluster.raft.rules.in_sync import (
    InSync,
    refusal_at_first_start,
    refusal_beside_newer,
    refusal_without_record,
    refusal_without_standby,
)
from litefs_django.cluster.raft.rules.layout import FAR, Layout
from litefs_django.cluster.raft.rules.timing import ANSWER, RETRY
from litefs_django.cluster.standby.receipts import ReceiptSender
from litefs_django.litefs.positions import Positions, Txids, has_reached, is_behind, parse_positions
from litefs_django.system.errors import LiteFSApiError
from litefs_django.system.event_loop import BackgroundTasks, wait_for_event

logger = logging.getLogger(__name__)

# Seconds that an acquire waits for the positions of other nodes, at most.
MAX_WAIT = 0.2
# Seconds and round trips that a node waits for a preferred one, or for missing transactions.
_PREFERENCE_TIMEOUT = 1.0
_PREFERENCE_TRIPS = 4
# Seconds that a node with a full disk waits before it takes the free lease.
FULL_DISK_WAIT = 2.0
# Seconds that a standby waits for a running node that may have more: after its own restart, or the primary's stop.
RESTART_WAIT = 10.0

_INCOMPLETE = (
    "it has not copied all databases yet. Start a node that has them. If there is none, restart litefs_run with "
    "--bootstrap"
)


@dataclass(frozen=True, slots=True)
class CandidacyRefusal:
    """The reason why this node could not become the primary when State.grants was `grants`.

    `has_old_data` is True if only nodes that are down may have the newest data.
    """

    reason: str
    grants: int
    has_old_data: bool


class _Verdict(NamedTuple):
    """The `record` that allows this node to become the primary, or else a `reason` that is worth logging."""

    record: InSync | None = None
    reason: str = ""


@dataclass(eq=False)
class Candidacy:
    """This node as a candidate for the free lease. Used in the event loop."""

    member: LocalMember
    read_positions: Callable[[], Positions | None]  # of this node's databases; None if LiteFS does not answer. Blocks.
    is_incomplete: Callable[[], bool]  # True if this node has not copied all databases yet. Blocks.
    is_stopping: Callable[[], bool]  # True during a planned stop of this node
    receipts: ReceiptSender | None  # None on a witness
    replay: Callable[[Positions, Positions], bool]  # safekeeping.replay, with `applied` and `target`. Blocks.
    fetch: Callable[..., Awaitable[bool]]  # replication/last_transactions.py, with the arguments from `node` on

    def __post_init__(self) -> None:
        self.positions: Positions | None = None  # of this node's databases, when they were last read
        self.inexact_start = 0  # the grant before which LiteFS may apply more than it has reported in `positions`
        self._tasks = BackgroundTasks()
        self._refusal: CandidacyRefusal | None = None
        self._announced_grants = NOT_ANNOUNCED  # State.grants at the last `_announce`
        # An election begins when LiteFS first asks for the free lease. State.grants tells one from the next.
        self._election_grants: int | None = None
        self._election_began = 0.0
        self._fetched_from: set[str] = set()  # the nodes that were asked for transactions in this election
        self._changed = asyncio.Event()  # for `wait_for_change`

    @property
    def refusal(self) -> CandidacyRefusal | None:
        """The last refusal; None if there has been a primary since."""
        refusal = self._refusal
        state = self.member.state
        if refusal is not None and state.lease is None and refusal.grants == state.grants:
            return refusal
        return None

    def on_change(self) -> None:
        """Announce the positions once the lease is free. Call this after each change of the state or the peers."""
        # Wake those who wait now. Later calls of `wait_for_change` need an event that is not set.
        self._changed.set()
        self._changed = asyncio.Event()
        state = self.member.state
        if state.lease is not None:
            self.member.tell(lacks_data=False)
        elif self._announced_grants != state.grants:
            self._tasks.start(self._announce())

    async def wait_for_change(self, timeout: float) -> None:
        await wait_for_event(self._changed, timeout)

    async def update_positions(self) -> None:
        self.positions = await asyncio.to_thread(self.read_positions)

    async def _announce(self) -> None:
        """Read the positions of this node's databases, and send them to the other nodes."""
        grants = self.member.state.grants
        self._announced_grants = grants
        await self.update_positions()
        if self.member.state.lease is None and self.member.state.grants == grants:
            is_allowed = self._compare_data().record is not None
            self.member.tell(positions=self._txids, grants=grants, is_allowed=is_allowed)

    @property
    def _txids(self) -> Txids | None:
        """The TXIDs that this node has, or is about to apply."""
        if self.positions is None:
            return None
        return _last_txids(self.positions, self.receipts.arrived if self.receipts else {})

    def _seconds_free(self) -> float:
        """Return the seconds since LiteFS first asked for the free lease. The first call begins the election."""
        grants = self.member.state.grants
        if self._election_grants != grants:
            self._election_grants = grants
            self._election_began = now()
            self._fetched_from = set()
        return now() - self._election_began

    def declines_lease(self) -> bool:
        """Return True while this node leaves the free lease to one with space on its disk, or to the former primary.

        If no such node takes the lease in time, this node takes it. With a full disk, its supervisor switches over.
        """
        seconds_free = self._seconds_free()
        if seconds_free < FULL_DISK_WAIT and self.member.reports.declines_standby_role:
            return True
        return seconds_free < RESTART_WAIT and self._awaits_former_primary()

    def _awaits_former_primary(self) -> bool:
        """Return True if this standby has restarted, and the former primary may return with more than it has.

        The node cannot detect that its disk was restored from an image that is only seconds old.
        """
        record = self.member.in_sync
        if self.receipts is None or self.receipts.has_followed or self.member.name not in record.receivers:
            return False
        # After an orderly stop, the final positions show what a node lacks.
        return record.final is None and any(name not in record.receivers for name in self._find_hopeful(record))

    def awaits_complete_node(self) -> bool:
        """Return True while this node lacks what the last primary had when it stopped, and a running node may have it.

        The missing transactions were not acknowledged. But the backup may have them, or a program that does not wait
        for the standby may have written them.
        """
        record = self.member.in_sync
        if record.final is None or self._seconds_free() >= RESTART_WAIT:
            return False
        final = parse_positions(record.final)
        if has_reached(self.positions or {}, final):
            return False
        peers = self.member.peers
        known = [self._last_known(peers[name]) for name in self._find_hopeful(record) if name in peers]
        return any(txids is None or not is_behind(txids, _last_txids(final)) for txids in known)

    def has_all_acknowledged(self) -> bool:
        """Return True if this node surely has each write that another node has acknowledged as the last primary.

        The record's permission is not enough. An admin may have accepted a loss, and the disk of a standby that has
        restarted may be an image.
        """
        # Unlike the records on the disks, this one is surely the last of that primary's grant.
        record = self.member.state.in_sync
        if self.positions is None:
            return False
        if record.are_final(self.positions):
            return True
        if self.receipts is None or not self.receipts.has_followed or self.member.name not in record.receivers:
            return False
        return record.allows(self.member.name, self.positions, self.receipts.received)

    def _find_hopeful(self, record: InSync) -> list[str]:
        """Return the connected nodes that may have the newest data."""
        hopeful = []
        for name, hello in self.member.peers.items():
            # After an orderly stop, any node that can be the primary may have the final positions.
            may_have_final = record.final is not None and hello.copies is not None
            if (name in record.nodes or may_have_final) and not hello.lacks_data:
                hopeful.append(name)
        return hopeful

    async def wait_for_better(self) -> bool:
        """Wait for a moment while another node should get the free lease. Return True if it should still get it.

        Otherwise, fetch the transactions that other nodes have and this one lacks. There are two limits: one call waits
        for MAX_WAIT, and all calls of an election leave the lease to a preferred node for `timeout` seconds.
        """
        member = self.member
        until = now() + MAX_WAIT
        while member.state.lease is None:
            layout = member.layout
            timeout = _PREFERENCE_TIMEOUT + _PREFERENCE_TRIPS * layout.farthest(member.name)
            may_wait = self._seconds_free() < timeout
            has_better = may_wait and any(self._is_preferred(name) for name in layout.candidates)
            if not has_better:
                has_fetched = await self._fetch_from_next(timeout)
                if has_fetched:
                    continue
                if not self._may_be_behind(layout):
                    return False
            if now() >= until:
                # Positions that are still missing do not delay the election further.
                return has_better
            await self.wait_for_change(until - now())
        # Another node has taken the lease.
        return True

    def _may_be_behind(self, layout: Layout) -> bool:
        """Return True if a node may be ahead, or has not announced its positions yet.

        Waiting for a far node takes long. So it counts only if it is a rival: the record lets it take the lease, too.
        """
        member = self.member
        grants = member.state.grants
        near = [hello for name, hello in member.peers.items() if layout.distance(member.name, name) < FAR]
        if any(hello.grants != grants for hello in near):
            return True
        allowed = member.in_sync.nodes or member.member_list.names
        rivals = [hello for name, hello in member.peers.items() if name in allowed]
        return should_wait(self._txids or {}, rivals, grants)

    def _last_known(self, hello: Hello) -> Txids | None:
        """Return the TXIDs that a node has announced, or else its regular report."""
        if hello.grants == self.member.state.grants:
            return hello.positions
        return None if hello.copies is None else _last_txids(parse_positions(hello.copies))

    def _is_preferred(self, name: str) -> bool:
        """Return True if that node is the better primary (Layout.prefers), may get the lease, and is not behind."""
        member = self.member
        hello = member.peers.get(name)
        if hello is None or not member.layout.prefers(name, member.name):
            return False
        # Without a record, every node may get the lease.
        if member.in_sync.nodes and not (hello.is_allowed and hello.grants == member.state.grants):
            return False
        theirs = self._last_known(hello)
        return theirs is None or not is_behind(theirs, self._txids or {})

    async def _fetch_from_next(self, timeout: float) -> bool:
        """Fetch from the most advanced node that has not been asked yet. Return False if none is ahead."""
        own = self.positions
        # This node may have waited that long for a preferred one. It has as long again to begin fetching.
        if own is None or self._seconds_free() > 2 * timeout:
            return False
        ahead = self._find_nodes_ahead(_last_txids(own))
        if not ahead:
            return False
        source = max(ahead, key=lambda name: sum(ahead[name].values()))
        self._fetched_from.add(source)
        grants = self.member.state.grants
        may_apply_more = await self.fetch(source, grant=grants, positions=own, txids=ahead[source], timeout=timeout)
        if may_apply_more:
            self.inexact_start = grants + 1
        await self._announce()
        return True

    def _find_nodes_ahead(self, own: Txids) -> dict[str, Txids]:
        """Return the TXIDs of each node from which this one could still fetch transactions."""
        ahead = {}
        for name, hello in self.member.peers.items():
            if name in self._fetched_from:
                continue
            theirs = self._last_known(hello) or {}
            if is_behind(own, theirs):
                ahead[name] = theirs
        return ahead

    async def find_record(self) -> InSync | None:
        """Return the record that allows this node to become the primary; None if it lacks data, or may lack it."""
        if await asyncio.to_thread(self.is_incomplete):
            self.member.tell(lacks_data=True)
            await self._refuse(_INCOMPLETE, has_old_data=False)
            return None
        try:
            await self._apply_spool()
        except (OSError, LiteFSApiError) as error:
            await self._refuse(
                f"it cannot apply the transactions in its spool: {str(error).rstrip('.')}", has_old_data=False
            )
            return None
        return await self._wait_for_record()

    async def _wait_for_record(self) -> InSync | None:
        """Compare this node's data with the record for a moment: LiteFS may still be applying the last transactions."""
        until = now() + ANSWER / 2
        while True:
            await self._announce()
            record, reason = self._compare_data()
            if self.member.state.lease is not None:
                # Another node was quicker. The caller sees that, and there is nothing to report.
                return record
            if record is not None:
                self.member.tell(lacks_data=False)
                return record.with_complete(self._copies_of_peers()).in_term(self.member.term)
            if now() > until:
                break
            # Respond promptly: the new primary cannot acknowledge writes until a replica connects.
            await self.wait_for_change(RETRY)
            if self.member.state.lease is not None:
                return None
        if reason:
            await self._refuse_for_data(reason)
        return None

    async def _refuse_for_data(self, reason: str) -> None:
        # Without the newest record, this node cannot tell if it lacks anything.
        is_record_known = not self.member.reports.missing_members
        self.member.tell(lacks_data=is_record_known)
        is_elected = self.member.fixed_primary is None
        hopeful = self._find_hopeful(self.member.in_sync) or self.member.reports.is_first_election
        may_other_take_over = is_record_known and is_elected and bool(hopeful)
        await self._refuse(reason, has_old_data=not may_other_take_over)

    def _copies_of_peers(self) -> dict[str, Positions]:
        """Return the last reported positions of the other nodes that can become the primary."""
        copies: dict[str, Positions] = {}
        for name, hello in self.member.peers.items():
            if hello.copies is not None and self.member.may_succeed(name):
                copies[name] = parse_positions(hello.copies)
        return copies

    async def _apply_spool(self) -> None:
        """Let LiteFS apply what this node has confirmed, if that can make it the primary. Raise as `replay` does."""
        record = self.member.in_sync
        if self.receipts is None:
            return
        if self.member.name in record.receivers:
            target = self.receipts.received.positions
        elif record.final is not None:
            # The spool may have transactions of an earlier primary beyond the final positions.
            target = parse_positions(record.final)
        else:
            return
        while True:
            await self.update_positions()
            applied = self.positions
            if applied is None or has_reached(applied, target):
                return
            has_replayed = await asyncio.to_thread(self.replay, applied, target)
            if not has_replayed:
                break
        # Review only the receipt that this replay was for: a confirmation since then has replaced the object.
        if target is self.receipts.received.positions:
            await self.receipts.review(applied)

    def _compare_data(self) -> _Verdict:
        """Decide if this node's data allows it to become the primary."""
        name = self.member.name
        record = self.member.in_sync
        if self._is_alone(record):
            # No other node can have newer data, even if this disk was restored from an older copy.
            return _Verdict(InSync(version=record.version + 1, nodes=(name,)))
        if record.final is not None and self.is_stopping():
            # If all nodes are stopping, this one's commits might reach no other (DESIGN.md, "All nodes stop").
            return _Verdict()
        if reason := self._describe_absent_nodes():
            return _Verdict(reason=reason)
        is_fixed = self.member.fixed_primary is not None
        if self.member.reports.is_first_election:
            if self.positions is None:
                return _Verdict()
            if ahead := self._find_rivals_ahead():
                return _Verdict(reason=refusal_beside_newer(ahead, is_fixed=is_fixed))
        received = self.receipts.received if self.receipts else None
        if record.allows(name, self.positions, received):
            return _Verdict(record)
        if self.positions is None:
            # LiteFS does not answer, so nothing is known to be wrong with the data.
            return _Verdict()
        hopeful = self._find_hopeful(record)
        return _Verdict(reason=record.refusal(name, self.member.peers, hopeful, received, is_fixed=is_fixed))

    def _describe_absent_nodes(self) -> str:
        """Return a refusal if a node that is not connected may have newer data than any record shows; otherwise ""."""
        reports = self.member.reports
        if missing := reports.missing_members:
            return refusal_at_first_start(missing) if reports.is_first_election else refusal_without_record(missing)
        if standbys := reports.absent_standbys:
            return refusal_without_standby(standbys, self.member.name)
        return ""

    def _is_alone(self, record: InSync) -> bool:
        member = self.member
        if member.fixed_primary is not None:
            return member.nodes == {member.name}
        return record.nodes == member.member_list.names == (member.name,)

    def _find_rivals_ahead(self) -> list[str]:
        """Return the nodes that could be the primary, and have more transactions. Their LiteFS need not be up yet."""
        own = self._txids or {}
        rivals = {name: hello for name, hello in self.member.peers.items() if hello.priority}
        return [
            name for name, hello in rivals.items() if is_behind(own, self._last_known(hello) or hello.initial_txids)
        ]

    async def _refuse(self, reason: str, *, has_old_data: bool) -> None:
        """Log why this node cannot become the primary, once. Delay the answer the next times: LiteFS logs each."""
        if self.refusal is not None:
            await self.wait_for_change(ANSWER)
        refusal = CandidacyRefusal(reason, self.member.state.grants, has_old_data)
        if refusal != self._refusal:
            self._refusal = refusal
            logger.error("This node cannot become the primary: %s.", reason)


def _last_txids(applied: Positions, received: Positions | None = None) -> dict[str, int]:
    """Return the TXID of each database in `applied`, or the received one if that is higher."""
    txids = {}
    for name, position in applied.items():
        txids[name] = position.txid
        if received and name in received:
            txids[name] = max(position.txid, received[name].txid)
    return txids


def should_wait(mine: Txids, peers: Collection[Hello], grants: int) -> bool:
    """Return True if another node should win, or if a connected node has not yet announced its positions.

    `grants` is State.grants: positions of an earlier grant are outdated. Correctness does not depend on this.
    """
    if any(peer.grants != grants for peer in peers):
        return True
    known = [peer.positions for peer in peers if peer.positions is not None]
    best = [txids for txids in known if not any(is_behind(txids, other) for other in (*known, mine))]
    return any(is_behind(mine, txids) for txids in best)
