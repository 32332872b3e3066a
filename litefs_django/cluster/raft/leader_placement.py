"""Makes the primary Raft's leader, and keeps the leadership away from a node that stops.

Each renewal of the lease passes the leader. If that is another node, its failure could cost a short lease
(DESIGN.md, "The leader").
"""

from litefs_django.cluster.raft.member_protocol import Member
from litefs_django.cluster.raft.pysyncobj_adapter.replicated_log import ReplicatedLog
from litefs_django.cluster.raft.rules.layout import Layout
from litefs_django.cluster.raft.step_runner import Throttle


class LeaderPlacement:
    """Moves the leadership. LocalMember calls `step` in a step; the other methods are thread-safe."""

    def __init__(self, member: Member, raft: ReplicatedLog) -> None:
        self.is_leaving = False
        self._member = member
        self._raft = raft
        self._should_lead = False
        # Raft's timeouts were last set for this layout and leader.
        self._adapted_to: tuple[Layout, str | None] | None = None
        self._leave_throttle = Throttle()
        self._lead_throttle = Throttle(member.times.ttl)

    @property
    def next_leader(self) -> str | None:
        """The other voting member that is nearest to the primary; None if none is connected."""
        member = self._member
        layout = member.layout
        primary = member.holder or member.name
        voters = [name for name, hello in member.peers.items() if hello.is_voting and name in member.member_list.names]
        return min(voters, key=lambda name: layout.distance(primary, name), default=None)

    def leave(self) -> None:
        """Hand the leadership to `next_leader`, now and whenever this node gets it."""
        self.is_leaving = True
        self._member.step_soon()

    def lead(self, *, is_optional: bool) -> bool:
        """Campaign with the next step. Return False instead if this node leads, or is unlikely to win.

        An election that `is_optional` must not depend on the present leader, whose disk may hang.
        """
        member = self._member
        if self._raft.is_leader or self.is_leaving or not member.is_voting or self._raft.has_unapplied_entries():
            return False
        voters = {name for name, hello in member.peers.items() if hello.is_voting}
        if is_optional:
            voters.discard(member.raft_leader or "")
        if not member.member_list.has_majority([member.name, *voters]) or not self._lead_throttle.try_attempt():
            return False
        self._should_lead = True
        member.step_soon()
        return True

    def step(self) -> None:
        self._adapt_to_distances()
        if self.is_leaving and self._raft.is_leader and self._leave_throttle.try_attempt():
            self._raft.hand_over(self.next_leader)
        if self._should_lead:
            self._should_lead = False
            self._raft.take_over()

    def _adapt_to_distances(self) -> None:
        """Set Raft's timeouts."""
        name = self._member.name
        layout = self._member.layout
        leader = self._member.raft_leader
        if (layout, leader) != self._adapted_to:
            self._adapted_to = (layout, leader)
            to_leader = layout.distance(name, leader, unknown=0.0) if leader else None
            self._raft.set_distances(to_leader, layout.farthest(name))
