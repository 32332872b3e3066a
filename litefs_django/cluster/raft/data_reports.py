"""The nodes' reports about their data, and what follows from them.

The *record* names the nodes that may become the primary (rules/in_sync.py). It is in the replicated state, but a
restart of all nodes loses that state. So each node also stores the record, and reports it in its hello.
"""

from collections.abc import Mapping
from time import monotonic
from typing import NamedTuple

from litefs_django.cluster.raft.member_protocol import Member
from litefs_django.cluster.raft.rules.in_sync import NO_RECORD, InSync, newest
from litefs_django.cluster.raft.rules.timing import LOSS_ACCEPTED_FOR
from litefs_django.litefs.positions import Txids


class _AcceptedLoss(NamedTuple):
    record: InSync
    grants: int  # State.grants: the next grant ends it
    until: float  # by `monotonic`


class DataReports:
    """The part of LocalMember that combines this node's report with those of its peers. Thread-safe."""

    def __init__(self, member: Member, *, is_bootstrap: bool) -> None:
        # This node's report. InSyncTracker sets it, and each hello carries it.
        self.stored_record = NO_RECORD
        self.copies: Mapping[str, str] | None = None  # "TXID/checksum" of each database
        self.is_disk_full = False
        self.initial_txids: Txids = {}

        self._member = member
        self._is_bootstrap = is_bootstrap
        self._accepted: _AcceptedLoss | None = None

    def accept_data_loss(self) -> None:
        """Let this node take the free lease with whatever data it has, for a few seconds.

        No other node learns of this before the grant, whose command has the record. So it changes nothing if LiteFS
        does not ask for the lease in time.
        """
        record = self.newest_record.after_data_loss(self._member.name)
        self._accepted = _AcceptedLoss(record, self._member.state.grants, monotonic() + LOSS_ACCEPTED_FOR)

    @property
    def _accepted_record(self) -> InSync:
        accepted = self._accepted
        if accepted is None or accepted.grants != self._member.state.grants or monotonic() > accepted.until:
            return NO_RECORD
        return accepted.record

    @property
    def newest_record(self) -> InSync:
        """The newest record in the state, on this node's disk, or on that of a connected node; or an admin's."""
        records = [hello.in_sync for hello in self._member.peers.values()]
        return newest(self._member.state.in_sync, self.stored_record, self._accepted_record, *records)

    @property
    def missing_members(self) -> list[str]:
        """The members that may have a newer record than `newest_record`, and newer data; none if a majority is known.

        These members have new disks, or are not connected. With --bootstrap, they are lost for good.
        """
        member = self._member
        stored_by = set(self.newest_record.stored_by)
        # If the replicated state has a record, no disk has a newer one.
        if member.state.in_sync.version != 0 or self._is_bootstrap or self._accepted_record.version:
            return []
        if not stored_by:
            connected = {member.name, *member.peers}
            if self.is_first_election:
                return sorted(set(member.nodes if member.fixed_primary else member.member_list.names) - connected)
            # The absent members may have a record.
            if member.member_list.has_majority(connected):
                return []
            return sorted(set(member.member_list.names) - connected)

        on_disks = self._records_on_disks()
        with_record = {name for name, record in on_disks.items() if record.version}
        is_majority_known = 2 * len(stored_by & with_record) > len(stored_by)
        return [] if is_majority_known else sorted(stored_by - with_record)

    @property
    def absent_standbys(self) -> list[str]:
        """The standbys that a fixed primary needs after its start: only they can show that its disk is old.

        No majority stores its records, so the disk may be an image, and its record may be outdated, too.
        """
        member = self._member
        if member.fixed_primary is None or member.state.grants or self._is_bootstrap:
            return []
        # The record of an accepted loss has no standbys. A node that has left NODES cannot connect.
        standbys = set(self.newest_record.receivers).intersection(member.nodes)
        return sorted(standbys - {member.name, *member.peers})

    @property
    def is_first_election(self) -> bool:
        """True if no record is known, and no node has been the primary. Any node may then have the newest data.

        The cluster is new, or its nodes have run another LiteFS or format 1, or the fixed primary has lost its disk.
        """
        return self._member.state.grants == 0 and self.newest_record.version == 0

    def is_stored(self, version: int) -> bool:
        """Return True if each majority of the members has a disk with this version of the record, or a newer one."""
        members = self._member.member_list.names
        on_disks = self._records_on_disks()
        storing = [name for name, record in on_disks.items() if record.version >= version]
        return 2 * len(set(storing).intersection(members)) >= len(members)

    def _records_on_disks(self) -> dict[str, InSync]:
        on_disks = {name: hello.in_sync for name, hello in self._member.peers.items()}
        on_disks[self._member.name] = self.stored_record
        return on_disks

    @property
    def declines_standby_role(self) -> bool:
        """True if this node's disk is full, and a replica with free space could be the standby or the next primary."""
        if not self.is_disk_full:
            return False
        replicas = set(self._member.member_list.names)
        if lease := self._member.state.lease:
            replicas.discard(lease.node)
        return any(
            name in replicas and hello.copies is not None and not hello.is_disk_full
            for name, hello in self._member.peers.items()
        )

    def find_storing(self, last_record: InSync) -> tuple[str, ...]:
        """Return the members that store records, for `InSync.stored_by`."""
        storing = {self._member.name, *self._member.peers, *last_record.stored_by}
        return tuple(name for name in self._member.member_list.names if name in storing)
