"""The nodes that may become the primary, and the data that they must have. Pure (../DESIGN.md, "In-sync nodes").

A node can lack transactions that the others agree on. So the primary keeps a record of the nodes that have them. The
record is in the replicated state, and each node stores it, because that state is lost when all nodes restart.
`InSync.allows` is the rule for the election.
"""

import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from litefs_django.litefs.positions import Positions, format_positions, has_reached, parse_positions

# InSync.version = accepted data losses * 10**20 + Raft term * 10**10 + changes in that term
_VERSIONS_PER_TERM = 10**10
_VERSIONS_PER_DATA_LOSS = 10**20


@dataclass(frozen=True, slots=True)
class Receipt:
    """The transactions that a node has received from primaries (standby/receipts.py).

    They are on its disk, but LiteFS may not have applied them yet. `id` is that of its spool, and "" if that is
    lost or damaged.
    """

    id: str
    positions: Positions
    is_damaged: bool = False

    def superseded(self, applied: Positions) -> Receipt:
        """Return the receipt without the transactions that a later primary has given up.

        Call this only if the node has followed such a primary, and the spool does not continue `applied`. That primary
        has then replaced the history, and it had each acknowledged transaction.
        """
        positions = dict(self.positions)
        for name, position in applied.items():
            # An empty database has not come from a primary.
            if name in positions and position.txid > 0:
                positions[name] = position
        return replace(self, positions=positions)


@dataclass(frozen=True, slots=True, kw_only=True)
class InSync:
    """The record. Positions are "TXID/checksum" by database name.

    - `version`: of several records, the one with the highest version is valid. It orders them by accepted data losses,
      then by Raft term, then by changes (see the constants above).
    - `nodes`: the primary, and with SYNCHRONOUS_MODE its standbys, otherwise the nodes that follow it closely. Empty
      if unknown: then all may become the primary.
    - `settled`: positions that all of them have
    - `final`: where the last primary stopped; None while there is one, and if it failed
    - `out_of_sync_since`: Unix time since which each other node with data has not been in sync
    - `stored_by`: the members that store the record. Only a majority of them surely knows the newest one.
    - `receivers`: with SYNCHRONOUS_MODE, the `Receipt.id` of each node in `nodes` whose confirmations count
    - `alone_since`: with SYNCHRONOUS_MODE, the Unix time since which only the primary gets writes; 0.0 if another node
      does, too
    """

    version: int = 0
    nodes: tuple[str, ...] = ()
    settled: dict[str, str] = field(default_factory=dict)
    final: dict[str, str] | None = None
    out_of_sync_since: dict[str, float] = field(default_factory=dict)
    stored_by: tuple[str, ...] = ()
    receivers: dict[str, str] = field(default_factory=dict)
    alone_since: float = 0.0

    @classmethod
    def read(cls, content: Mapping[str, Any]) -> InSync:
        """Return the record that JSON contains. Raise ValueError, TypeError or LookupError."""
        settled = content["settled"]
        final = content["final"]
        # Reject invalid positions now, and not during an election.
        parse_positions(settled | (final or {}))
        return cls(
            version=int(content["version"]),
            nodes=tuple(str(name) for name in content["nodes"]),
            settled=settled,
            final=final,
            out_of_sync_since={name: float(since) for name, since in content["out_of_sync_since"].items()},
            stored_by=tuple(str(name) for name in content["stored_by"]),
            receivers={name: str(spool_id) for name, spool_id in content.get("receivers", {}).items()},
            alone_since=float(content.get("alone_since", 0.0)),
        )

    def granted(self, node: str) -> InSync:
        """Return the record after this node has become the primary.

        Raft's state machine calls this method on every node, so each release must return the same record. All other
        rules run only on the node that proposes a command, which sends their result.
        """
        if not self.nodes:
            return self
        nodes = tuple(sorted({*self.nodes, node}))
        return replace(
            self,
            version=self.version + 1,
            nodes=nodes,
            final=None,
            out_of_sync_since={name: since for name, since in self.out_of_sync_since.items() if name != node},
            receivers={name: spool_id for name, spool_id in self.receivers.items() if name != node},
        )

    def in_term(self, term: int) -> InSync:
        """Return the record with a version above all versions of earlier Raft terms.

        Invariant: a record that the cluster has lost never becomes valid again. With consecutive versions:

        1. web1 stores version 8, which names only web1. All nodes lose power, and the others have only version 6.
        2. web2 and web3 start with that. web2 becomes the primary with version 7, and acknowledges writes.
        3. web1 returns, its version 8 counts as the newest, and it may take over without these writes.
        """
        if not self.nodes:
            return self
        since_data_loss = self.version % _VERSIONS_PER_DATA_LOSS
        first_of_term = self.version - since_data_loss + term * _VERSIONS_PER_TERM
        return replace(self, version=max(self.version, first_of_term))

    def after_data_loss(self, node: str) -> InSync:
        """Return a record that lets only this node become the primary, whatever data it has.

        Its version is also above those that nodes which are down have stored in later terms.
        """
        return InSync(version=self.version + _VERSIONS_PER_DATA_LOSS, nodes=(node,))

    def after_proposals(self, proposed: Sequence[InSync]) -> InSync:
        """Return the base for a record that is proposed while the `proposed` ones may still become valid.

        The new record needs a higher version than all of them, and must not lower their `settled` positions.
        """
        records = [self, *proposed]
        same = [record for record in records if (record.nodes, record.receivers) == (self.nodes, self.receivers)]
        return replace(newest(*same), version=newest(*records).version)

    def stopped(self, node: str, final: dict[str, str], confirmed: Positions | None = None) -> InSync:
        """Return the record after this primary has stopped at these positions.

        With SYNCHRONOUS_MODE, `confirmed` are the positions that all standbys have confirmed. The other nodes then
        remain in the record: they have each acknowledged transaction, even if they lack the last ones.
        """
        record = replace(self, version=self.version + 1, final=final)
        if confirmed is None or set(self.nodes) <= {node}:
            return replace(record, nodes=(node,), settled=final, receivers={})
        settled = parse_positions(self.settled)
        for name, position in confirmed.items():
            settled[name] = max(position, settled.get(name, position))
        return replace(record, settled=format_positions(settled))

    def with_complete(self, copies: Mapping[str, Positions]) -> InSync:
        """Return the record for the next primary, if it names only the one that has stopped.

        `granted` drops `final`. So add the nodes whose `copies` are at these positions: they can then take over if the
        next primary fails before its first record.
        """
        complete = {name for name, positions in copies.items() if self.are_final(positions)}
        if len(self.nodes) != 1 or complete <= set(self.nodes):
            return self
        return replace(
            self,
            version=self.version + 1,
            nodes=tuple(sorted({*self.nodes, *complete})),
            out_of_sync_since={name: since for name, since in self.out_of_sync_since.items() if name not in complete},
        )

    def allows(self, node: str, positions: Positions | None, received: Receipt | None = None) -> bool:
        """Return True if the node may become the primary. `positions` are its own, None if they are unknown.

        Invariant: each later primary has every transaction that all `nodes` have had. With SYNCHRONOUS_MODE, that
        includes each acknowledged write. The exceptions are an admin who accepts the loss, and a disk that returns to
        an image that is newer than the `settled` positions.

        So it is not enough that the record names a node. A standby confirms a transaction before LiteFS applies it:

        1. web2 writes TXID 11 to its spool and confirms it. The primary acknowledges the write, and dies.
        2. LiteFS on web2 is still at TXID 10, and asks for the lease.
        3. web2 must first apply all that it has `received`. If it has lost that spool, it cannot tell what it lacks.

        And a disk can lose data:

        1. All `nodes` have TXID 10, and the record notes that in `settled`.
        2. web2 is restored from an image at TXID 5, and the primary dies.
        3. The record still names web2, but its positions are behind `settled`.
        """
        if not self.nodes:
            return True
        if positions is None:
            return False
        if self.are_final(positions):
            # The node has all that the last primary had, whether the record names it or not.
            return True
        if node not in self.nodes:
            return False
        if node in self.receivers:
            if received is None or received.id != self.receivers[node]:
                return False
            if not has_reached(positions, received.positions):
                return False
        return has_reached(positions, parse_positions(self.settled))

    def are_final(self, positions: Positions) -> bool:
        """Return True if the last primary has stopped at exactly these positions."""
        if self.final is None:
            return False
        return all(str(positions.get(name)) == final for name, final in self.final.items())

    def refusal(
        self,
        node: str,
        connected: Collection[str] = (),
        hopeful: Collection[str] = (),
        received: Receipt | None = None,
        *,
        is_fixed: bool = False,
    ) -> str:
        """Return why `allows` has returned False, and the fix.

        A `connected` node need not be started. The `hopeful` ones among them may have the newest data.
        `is_fixed` is True if the node is the fixed primary.
        """
        others = [name for name in self.nodes if name != node]
        reason = self._describe_data(node, " or ".join(others), received)
        if hopeful:
            return f"{reason}. {_leave_role_to(hopeful, is_fixed=is_fixed)}"
        if not others:
            return f"{reason}. Restore the disk, or run {_data_loss_command(node)}"
        absent = [name for name in others if name not in connected]
        fix = f"Start {' or '.join(absent)}" if absent else f"Restore the disk of {' or '.join(others)}"
        return f"{reason}. {fix}. If that data is lost for good, run {_data_loss_command('NODE')}"

    def _describe_data(self, node: str, writer: str, received: Receipt | None) -> str:
        """Return what is wrong with a node's data, as a part of `refusal`."""
        # Only `final` and `settled` prove that a node lacks anything. Otherwise, it often has all transactions.
        doubt = f"may lack the last transactions that {writer} has written"
        if node in self.receivers and received is not None and received.is_damaged:
            return f"its spool is damaged, so it {doubt}"
        if node in self.receivers and (received is None or received.id != self.receivers[node]):
            return f"it has lost its spool, and {doubt}"
        if node in self.nodes:
            return "its disk lacks data that it had before"
        if self.final is not None and len(self.nodes) == 1:
            return f"its data differs from what {writer} had when it stopped"
        if since := self.out_of_sync_since.get(node):
            return f"it fell behind at {time.strftime('%Y-%m-%d %H:%M:%S', time.gmtime(since))} UTC, and {doubt}"
        return f"it {doubt}"


NO_RECORD = InSync()


def refusal_without_record(lost: Sequence[str]) -> str:
    """Return why a node cannot become the primary if it does not know the newest record (DataReports)."""
    names = " and ".join(lost)
    return (
        f"{names} may have newer data, but cannot be reached or has a new disk. Start {names} with the old disk. If it "
        f"is lost for good, run {_data_loss_command('NODE')}"
    )


def refusal_without_standby(absent: Sequence[str], node: str) -> str:
    """Return why the fixed primary `node` does not lead after its start (DataReports.absent_standbys)."""
    names = " and ".join(absent)
    return (
        f"it waits for its standby, which alone can show that this disk has each acknowledged write. Start {names}. To "
        f"continue without {names}, run {_data_loss_command(node)}. That loses nothing, unless this disk was restored "
        "from a copy"
    )


def refusal_at_first_start(absent: Sequence[str]) -> str:
    """Return why there is no first primary while these nodes are not connected."""
    return (
        f"the first start needs all nodes, since any of them may have the newest data. Start {' and '.join(absent)}. "
        "If that is impossible, restart litefs_run with --bootstrap"
    )


def refusal_beside_newer(ahead: Collection[str], *, is_fixed: bool) -> str:
    """Return why a node cannot become the first primary of nodes that have data."""
    return (
        f"it lacks transactions of {' and '.join(sorted(ahead))}. {_leave_role_to(ahead, is_fixed=is_fixed)}. If no "
        f"other node can be the primary, run {_data_loss_command('NODE')}"
    )


def _leave_role_to(others: Collection[str], *, is_fixed: bool) -> str:
    names = " or ".join(sorted(others))
    if is_fixed:
        return f'Stop all nodes, and set LITEFS["PRIMARY"] to {names}'
    return f"Wait for {names} to take over. If that does not happen, see the log there"


def _data_loss_command(node: str) -> str:
    return f"manage.py litefs_promote {node} --accept-data-loss"


def newest(*records: InSync) -> InSync:
    """Return the valid record; of equal versions, the first."""
    return max(records, key=lambda record: record.version)
