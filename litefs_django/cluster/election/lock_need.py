"""Decides how urgently this node's LiteFS needs its lock (replication/DESIGN.md, "Readers make room")."""

import asyncio
from functools import partial
from pathlib import Path

from litefs_django.cluster.raft.local_member import LocalMember
from litefs_django.cluster.replication.lock_watch import LockWatch, Need
from litefs_django.cluster.standby.receipts import ReceiptSender
from litefs_django.litefs.api import LiteFSClient
from litefs_django.system.event_loop import call_in_loop


class LockNeed:
    """Passes the need to a LockWatch, and its findings to the other nodes. Create and use it in the event loop."""

    def __init__(
        self, member: LocalMember, receipts: ReceiptSender, litefs: LiteFSClient, run_path: Path, *, priority: int
    ) -> None:
        self._member = member
        self._receipts = receipts
        self._priority = priority
        self._loop = asyncio.get_running_loop()
        self._need = Need.ORDINARY  # the watch's thread reads it
        self.watch = LockWatch(litefs, receipts.incoming, run_path, lambda: self._need, self._on_result)

    def update(self) -> None:
        """Call this after each change of the state or the peers, and regularly: the need also depends on the time."""
        need = Need.URGENT if self._do_writes_wait() else Need.ORDINARY
        if need is not self._need:
            self._need = need
            self.watch.wake()

    def _do_writes_wait(self) -> bool:
        """Return True if the cluster's writes may be waiting for this node's LiteFS."""
        member = self._member
        holder = member.holder
        primary = member.peers.get(holder) if holder else None
        if primary is None:
            # A candidate applies what it has received while the lease of a silent primary expires. Without a
            # majority, no node can take over anyway.
            is_candidate = member.is_member and self._priority > 0
            return is_candidate and holder != member.name and member.raft_leader is not None
        return member.name in (*primary.awaited, primary.successor) or self._receipts.do_commits_wait

    def _on_result(self, is_waiting: bool) -> None:
        """Put the finding into this node's hello. This runs in the watch's thread."""
        call_in_loop(self._loop, partial(self._member.tell, waits_for_readers=is_waiting))
