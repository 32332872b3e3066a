"""The lease process's heartbeat in the node file, with its view of the lease (DESIGN.md, "When a process fails")."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from litefs_django._litefs.election.pause_guard import PauseGuard
from litefs_django._litefs.raft.local_member import LocalMember
from litefs_django._litefs.raft.rules.timing import VoteReason
from litefs_django._litefs.system.node_file import LEASE_HEARTBEAT, NodeFileLeaseWriter

# Seconds by which a heartbeat may be early.
_EARLY = LEASE_HEARTBEAT / 3


@dataclass(eq=False)
class Heartbeat:
    """Updates the node file every LEASE_HEARTBEAT seconds. Create and use it in the event loop."""

    node_file: NodeFileLeaseWriter
    member: LocalMember
    pause_guard: PauseGuard
    has_ended: Callable[[], bool]  # True once the process has to end, which stops the heartbeat
    after_beat: Callable[[], None] = lambda: None

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._next_beat: asyncio.TimerHandle | None = None  # None before `start`

    def start(self) -> None:
        """Beat now, even if the process has to end: the supervisor restarts it only after a heartbeat."""
        self._beat()

    def beat_if_due(self) -> None:
        """Beat if that is due soon. Call this whenever the process is awake anyway, to save a wake-up."""
        if self._next_beat is None or self.has_ended():
            return
        if self._next_beat.when() < self._loop.time() + _EARLY:
            self._next_beat.cancel()
            self._beat()

    def publish_role(self) -> None:
        """Write if this node's role is confirmed, and which node holds the lease."""
        self.node_file.set_confirmed(self.pause_guard.is_confirmed)
        self.node_file.set_holder(self.member.holder)

    def _beat(self) -> None:
        self._next_beat = self._loop.call_later(LEASE_HEARTBEAT, self.beat_if_due)
        self.node_file.beat()
        # Also without a change of the state: without a majority the lease expires, and nothing is applied.
        self.publish_role()
        self.node_file.set_voting(self._is_ready())
        self.after_beat()

    def _is_ready(self) -> bool:
        """Return False while the readiness check has to wait for this node's permission to vote."""
        member = self.member
        if member.is_voting or not member.is_member:
            return True
        # A lone member votes as soon as another one connects.
        return not member.peers and member.membership.vote_status().reason is VoteReason.NOT_CONNECTED
