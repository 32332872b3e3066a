"""Decides when this node's LiteFS may replicate from the primary, and tells how far it has replicated."""

from collections.abc import Awaitable, Callable

from litefs_django.cluster.election.process_config import LeaseProcessConfig
from litefs_django.cluster.peers.peers import Peers
from litefs_django.cluster.raft.local_member import LocalMember
from litefs_django.cluster.replication.unreplicated_saver import UnreplicatedSaver
from litefs_django.cluster.standby.outcomes import OutcomeTracker
from litefs_django.ipc.node_file import NodeFileLeaseWriter
from litefs_django.litefs.api import LiteFSClient
from litefs_django.litefs.positions import Positions
from litefs_django.system.errors import LiteFSApiError

# Seconds for this node's LiteFS to return its positions, without which it cannot become the primary. It may be busy.
_POSITIONS_TIMEOUT = 0.3
# The same for the LiteFS of a node that could enter the record of the in-sync nodes.
_CANDIDATE_TIMEOUT = 1.0


class Following:
    """This node's LiteFS as a follower of the holder. Used in the event loop, except for the methods that block."""

    def __init__(self, config: LeaseProcessConfig, member: LocalMember, node_file: NodeFileLeaseWriter) -> None:
        self._is_bootstrap = config.is_bootstrap
        self._member = member
        self._node_file = node_file
        self._nodes = Peers(config.urls, config.identity)
        self._is_active = False
        # The last grant whose holder has all transactions of this node; None while that is unknown.
        self.history: int | None = None
        # A witness has no LiteFS.
        self.litefs = LiteFSClient(config.litefs_url, timeout=_POSITIONS_TIMEOUT) if config.litefs_url else None
        self.saver = UnreplicatedSaver(config.name, config.data_path, config.directory, self._nodes, self._set_history)
        self.outcomes = OutcomeTracker(config.run_path, config.data_path, lambda: member.state)

    async def activate(self, wait_until_current: Callable[[], Awaitable[None]]) -> None:
        """Begin to follow the lease once the state is current: a new process first applies all past grants."""
        await wait_until_current()
        self._is_active = True
        self.on_change()

    def on_change(self) -> None:
        """Call this after each change of the replicated state."""
        self.outcomes.on_change()
        if self._is_active:
            self.saver.on_change(self._member.state)

    def _set_history(self, grant: int) -> None:
        self.history = grant
        self._node_file.set_history(grant)

    def try_to_follow(self, holder: str) -> bool:
        """Return True if LiteFS may be told that `holder` is the primary: it can replicate from there now."""
        if self.litefs is None:
            return True
        # If this node is the holder, its lease is about to be released or to expire.
        return holder in self._member.peers and self.try_to_replicate_from(holder)

    def try_to_replicate_from(self, node: str) -> bool:
        """Return True if the relay may carry a stream from the LiteFS of `node`.

        The first attempt at another node begins to save the unreplicated transactions, and fails until that is done.
        """
        lease = self._member.state.lease
        if lease is None or lease.node != node:
            return False
        if node == self._member.name:
            return True
        return self.saver.try_to_follow(lease.grant) and self.outcomes.has_compared(lease.grant)

    def is_incomplete(self) -> bool:
        """Return True if this node has not copied all databases yet. LiteFS reports a lag only after that. Blocks."""
        if self.litefs is None or self._is_bootstrap or not self.saver.is_incomplete():
            return False
        try:
            return self.litefs.lag() is None
        except LiteFSApiError:
            return True

    def read_positions(self) -> Positions | None:
        """Return this node's positions; None if its LiteFS does not answer. Blocks."""
        if self.litefs is None:
            return None
        try:
            return self.litefs.positions()
        except LiteFSApiError:
            return None

    def read_candidate_positions(self, node: str) -> Positions | None:
        """Return any node's positions; None if it does not answer, or cannot become the primary. Blocks."""
        try:
            return self._nodes.client(node, _CANDIDATE_TIMEOUT).candidate_positions()
        except KeyError, LiteFSApiError:
            return None
