"""Asks LiteFS if it waits for its lock, whenever the pending transactions alone do not show that.

After each lost stream, and after each loss of the lease, LiteFS needs its lock on all databases. Until it gets that,
it neither asks for the lease nor follows a primary, and logs nothing (v0.5.14, store.go: monitorLease, Recover).
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from litefs_django._litefs.errors import LiteFSApiError
from litefs_django._litefs.peers.litefs_api import LiteFSClient
from litefs_django._litefs.replication.pending_transactions import PendingTransactions
from litefs_django._litefs.system.readers_file import ReadersFile
from litefs_django._litefs.system.threads import Loop

# Seconds between two requests. Each takes LiteFS about a millisecond.
_SHORTEST = 0.02
_LONGEST = 0.5
_WITH_TRANSACTIONS = 0.3
_IDLE = 3600.0
# Report a wait for this many seconds after its end. The next one often follows, such as for a transaction.
_AFTERMATH = 0.5


class Need(Enum):
    """The urgency with which LiteFS needs its lock."""

    NONE = auto()  # it would only try a primary that does not answer, and then need the lock again
    ORDINARY = auto()
    URGENT = auto()  # the cluster's writes wait for it


@dataclass(eq=False)
class LockWatch:
    """A thread that records LiteFS's waits in `pending`. Call `wake` when the result of `find_need` has changed."""

    litefs: LiteFSClient
    pending: PendingTransactions
    run_path: Path
    find_need: Callable[[], Need]  # runs in the thread, and may block
    on_result: Callable[[bool], None] = lambda is_waiting: None  # gets True while LiteFS waits; runs in the thread

    def __post_init__(self) -> None:
        self._woken_at = 0.0
        self._waited_at = -math.inf
        self._applied_count = 0
        self._loop = Loop("lock-watch", self._check, _SHORTEST)

    def start(self) -> None:
        self.pending.on_change = self.wake
        self.pending.on_wait = self._wake_if_idle
        self._woken_at = time.monotonic()
        self._loop.start()

    def wake(self) -> None:
        self._woken_at = time.monotonic()
        self._loop.wake()

    def _wake_if_idle(self) -> None:
        if self._loop.interval == _IDLE:
            self._loop.wake()

    def _check(self) -> None:
        """Ask LiteFS if that is necessary, record the result, and set the time of the next check."""
        # After an error, the next check must not wait for an event.
        self._loop.interval = _LONGEST
        need = self.find_need()
        # Open the file each time, because the supervisor replaces one that was removed.
        readers_file = ReadersFile(self.run_path)
        readers_file.set_urgent(need is Need.URGENT)
        is_watching = need is Need.URGENT or self.pending.is_between_primaries
        if is_watching:
            is_waiting = need is not Need.NONE and _ask(self.litefs.waits_for_readers)
        else:
            is_watching = self.pending.may_miss_wait
            # Other waits do not count: LiteFS may just have failed to reach a dead primary.
            is_waiting = is_watching and _ask(self.litefs.waits_to_apply)
        self.pending.set_blocked(is_waiting)
        if is_waiting:
            self._waited_at = time.monotonic()
        self.on_result(is_watching and time.monotonic() < self._waited_at + _AFTERMATH)
        if is_watching:
            # The pause is a share of the time since the last event: a node can be without a primary for hours.
            elapsed = time.monotonic() - self._woken_at
            share = 0.01 if is_waiting else 0.1
            self._loop.interval = min(max(_SHORTEST, share * elapsed), _LONGEST)
        else:
            self._watch_transactions(readers_file)

    def _watch_transactions(self, readers_file: ReadersFile) -> None:
        """Skip the long pause of reads while LiteFS applies one large transaction, or hangs."""
        has_applied = self.pending.applied_count != self._applied_count
        self._applied_count = self.pending.applied_count
        # From here on, a new wait wakes this thread.
        self._loop.interval = _IDLE
        waited = self.pending.seconds_waited()
        if has_applied or waited:
            self._loop.interval = _WITH_TRANSACTIONS
        if waited > _WITH_TRANSACTIONS and not has_applied and not _ask(self.litefs.waits_for_readers):
            readers_file.report_futile_pause(_WITH_TRANSACTIONS)


def _ask(question: Callable[[], bool]) -> bool:
    try:
        return question()
    except LiteFSApiError:
        return False
