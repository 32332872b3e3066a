"""Confirmation of the primary's role after a sign that this machine was paused.

The host of a virtual machine can pause it, with all its clocks. When it resumes, its lease seems to be valid, although
the other nodes may have a new primary. But they have closed their connections to it (connections.SILENCE).
"""

from litefs_django.cluster.election.lease import LeaseService
from litefs_django.cluster.raft.local_member import LocalMember, now


class PauseGuard:
    """Decides if commits may be acknowledged. Use it in the event loop."""

    def __init__(self, member: LocalMember, lease: LeaseService) -> None:
        self._member = member
        self._lease = lease
        self._is_alone = False  # True while a majority of the members is not connected to this node
        self._alone_since = 0.0  # when that last began, by `now`; it remains after they have reconnected

    def on_change(self) -> None:
        """Renew the lease at once if the others could elect a primary. Call this after each change of the peers."""
        members = self._member.member_list
        was_alone = self._is_alone
        disconnected = set(members.names) - {self._member.name, *self._member.peers}
        self._is_alone = members.has_majority(disconnected)
        if self._is_alone and not was_alone:
            self._alone_since = now()
            self._lease.renew_now()

    @property
    def is_confirmed(self) -> bool:
        """False until a renewal that was proposed after the sign is committed, or the lease is lost."""
        # Not `local_lease`: it ends before the deadline is cleared, and waiting commits would return in between.
        lease = self._lease.published_lease
        return lease is None or lease.proposed >= self._alone_since
