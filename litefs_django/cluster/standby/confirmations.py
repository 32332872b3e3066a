"""Decides on the primary which commits may be acknowledged. DESIGN.md has the rules that the comments name."""

import logging
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from time import monotonic
from typing import NamedTuple

from litefs_django.cluster.raft.local_member import LocalMember
from litefs_django.cluster.raft.rules.in_sync import NO_RECORD, InSync
from litefs_django.cluster.standby.outcomes import grant_id
from litefs_django.cluster.standby.received_file import ReceivedFileWriter, State
from litefs_django.litefs.positions import Position, Positions, has_reached

logger = logging.getLogger(__name__)

# Seconds without a message after which a node may count as silent: LiteFS sends something every second.
_MIN_SILENCE = 2.5


class Report(NamedTuple):
    """A replica's last message (receipts.py): it has these `positions` on the disk whose spool has this `id`."""

    id: str
    positions: Positions
    heard_at: float
    has_slow_disk: bool


def required_nodes(primary: str, others: Collection[str], records: Iterable[InSync]) -> set[tuple[str, str]]:
    """Return the name and the spool's id of each node that must have a write before the primary acknowledges it.

    `others` are the other nodes with data, `records` the valid record and those that may replace it.
    """
    required = set()
    for record in records:
        # Without a record, every node can become the primary.
        names = [name for name in record.nodes if name != primary] if record.nodes else others
        required |= {(name, record.receivers.get(name, "")) for name in names}
    return required


@dataclass(eq=False)
class Confirmations:
    """Collects the replicas' reports, and publishes in `file` what commits wait for. Used in the event loop.

    Standby sets `reports`, `entering`, `is_refusing` and `proposed_version`. `publish` and `publish_all` read them.
    """

    member: LocalMember
    others: set[str]  # the other nodes with data
    file: ReceivedFileWriter
    is_strict: bool  # never save alone
    records: Callable[[], Sequence[InSync]]  # returns the valid record, then those that may still replace it
    candidates: Collection[str] = ()  # those of `others` whose settings allow them to be the primary

    def __post_init__(self) -> None:
        self.silence = max(self.member.times.ttl, _MIN_SILENCE)  # seconds after which a report is too old
        self.entering: Mapping[str, str] = {}  # the spool's id of each node that is about to become a standby
        self._warn_at = math.inf  # if the record is not stored by then
        self.begin(0)

    def begin(self, grant: int) -> None:
        """Forget all of the last grant: the next primary may use its TXIDs for other transactions (rule 5)."""
        self.grant = grant  # 0 while this node is not the primary
        self.reports: dict[str, Report] = {}  # by node
        self.confirmed: dict[str, Position] = {}  # by all standbys
        self.is_refusing = False  # True while there is no standby, and this node must not save alone
        self.proposed_version = 0  # of the last change of the standbys
        self._first_record = NO_RECORD  # the first one with the present standbys
        self.is_record_stored = False  # True once each majority has a disk with that one, or a newer one
        if grant:
            start = self.member.state.start_of(grant)
            self.file.begin(grant, 0 if start is None else grant_id(start))

    def valid_record(self) -> InSync:
        return self.records()[0]

    def required(self) -> set[tuple[str, str]]:
        """Return the nodes for which a commit waits, as `required_nodes` does."""
        return self.entering.items() | required_nodes(self.member.name, self.others, self.records())

    def expected_nodes(self) -> list[str]:
        """Return the connected nodes that may soon receive writes."""
        peers = self.member.peers
        return [name for name in sorted(peers) if name in self.others and peers[name].priority != 0]

    def possible_standbys(self) -> list[str]:
        """Return the `expected_nodes` that can be the next primary, as a standby must."""
        return [name for name in self.expected_nodes() if self.member.may_succeed(name)]

    def insists_on_standby(self) -> bool:
        """Return True if this node never saves alone: two other nodes could be its standby, so one may be down."""
        peers = self.member.peers
        # A node's LITEFS_YML can exclude it, too. Only its hello shows that.
        willing = [name for name in self.candidates if name not in peers or peers[name].priority != 0]
        return self.is_strict or sum(self.member.may_succeed(name) for name in willing) >= 2

    def needs_others(self) -> bool:
        """Return True unless this node may acknowledge writes alone, apart from `insists_on_standby`."""
        if self.required():
            return True
        # After an orderly stop, the record names only this node, although the others are about to follow it again.
        return not self.valid_record().alone_since and bool(self.possible_standbys())

    def publish_all(self) -> None:
        """Publish whether commits have to wait, and what has been received of each database."""
        is_alone = not self.needs_others() and not self.insists_on_standby()
        self._check_storage()
        if is_alone and self.is_record_stored:
            self.file.set_state(State.ALONE)
        elif self.is_refusing:
            self.file.set_state(State.REFUSING)
        else:
            self.file.set_state(State.WAITING)
        self.publish({database for report in self.reports.values() for database in report.positions})

    def has_confirmed(self, positions: Positions) -> bool:
        """Return True if commits at these positions would be acknowledged."""
        written = {database: position for database, position in positions.items() if position.txid}
        return self.file.state is State.ALONE or has_reached(self.confirmed, written)

    def publish(self, databases: Collection[str]) -> None:
        """Let the commits of these databases return, up to the last TXID that all required nodes have received.

        Invariant: an acknowledged write is on the disk of every node that can become the next primary.

        So a record counts from its proposal on (rule 1). Otherwise:

        1. The primary proposes a record in which web3 is the standby instead of web2, and gets no result.
        2. It acknowledges a write that only web2 has received.
        3. Raft applies the proposal after all.
        4. The primary dies, and web3 takes over without the write.
        """
        # A step in a thread can make a proposed record valid at any time. So read the nodes before the check.
        required = self.required()
        self._check_storage()
        if not required or not self.is_record_stored:
            return
        received = []
        for name, spool_id in required:
            report = self.reports.get(name)
            # With another id, the node has lost the spool that the record names (rule 4).
            if report is None or report.id != spool_id:
                return
            received.append(report.positions)
        for database in databases:
            if all(database in positions for positions in received):
                self.confirmed[database] = min(positions[database] for positions in received)
                self.file.set_received(database, self.confirmed[database].txid)
            else:
                self.file.set_received(database, 0)

    def _check_storage(self) -> None:
        """Update `is_record_stored`. No write is acknowledged while it is False.

        Invariant: once a write is acknowledged, no restart brings back a record with other nodes (rule 7). Raft's log
        is only in memory, and the nodes store each record afterwards. So without this check:

        1. A record becomes valid in which web3 is the standby instead of web2.
        2. The primary acknowledges a write that only web3 has received.
        3. All nodes lose power before they have stored the record.
        4. They start with the previous record, and web2 takes over without the write.
        """
        record = self.valid_record()
        first = self._first_record
        has_other_nodes = (record.nodes, record.receivers) != (first.nodes, first.receivers)
        # A change and its reversal can become valid in one step. Another node may have stored only the change.
        may_hide_change = first.version < min(record.version, self.proposed_version)
        if has_other_nodes or may_hide_change:
            self._first_record = record
            self.is_record_stored = False
            self._warn_at = monotonic() + self.silence
        if not self.is_record_stored:
            self.is_record_stored = self.member.reports.is_stored(self._first_record.version)
        if not self.is_record_stored:
            self._warn_of_disks()

    def _warn_of_disks(self) -> None:
        """Log once that a majority has been connected for a while, and has not stored the record."""
        member = self.member
        if not member.member_list.has_majority({member.name, *member.peers}):
            # The network is the cause, not the disks. The loss of the lease is logged separately.
            self._warn_at = monotonic() + self.silence
        elif monotonic() > self._warn_at:
            self._warn_at = math.inf
            logger.error(
                "Commits wait until a majority of nodes has stored the names of the standbys. Check the disks."
            )
