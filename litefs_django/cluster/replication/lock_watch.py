"""Asks LiteFS if it waits for its lock, whenever the pending transactions alone do not show that.

After each lost stream, and after each loss of the lease, LiteFS needs its lock on all databases. Until it gets that,
it neither asks for the lease nor follows a primary, and logs nothing (v0.5.14, store.go: monitorLease, Recover).
"""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from litefs_django.cluster.replication.pending_transactions import PendingTransactions
from litefs_django.ipc.readers_file import ReadersFile
from litefs_django.litefs.api import LiteFSClient
from litefs_django.system.errors import LiteFSApiError
from litefs_django.system.threads import Loop

# Seconds between two checks while LiteFS has to be asked, at least and at most. Each takes it about a millisecond.
_SHORTEST = 0.02
_LONGEST = 0.5
# In between, the pause is this share of the time since the last event: a node can be without a primary for hours.
_SHARE = 0.1
_SHARE_WHILE_WAITING = 0.01
# Seconds between two checks at other times: while transactions arrive, and while only an event can start a wait.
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
        self._woken_at = 0.0  # the time of the last event; any thread sets it
        self._waited_at = -math.inf  # when LiteFS was last found waiting
        self._applied_count = 0  # `pending.applied_count` at the last `_watch_transactions`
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
        if need is Need.URGENT or self.pending.is_between_primaries:
            self._record_answer(is_waiting=need is not Need.NONE and _ask(self.litefs.waits_for_readers))
        elif self.pending.may_miss_wait:
            # Other waits do not count: LiteFS may just have failed to reach a dead primary.
            self._record_answer(is_waiting=_ask(self.litefs.waits_to_apply))
        else:
            # The pending transactions show each wait.
            self.pending.set_blocked(False)
            self.on_result(False)
            self._watch_transactions(readers_file)

    def _record_answer(self, *, is_waiting: bool) -> None:
        self.pending.set_blocked(is_waiting)
        if is_waiting:
            self._waited_at = time.monotonic()
        self.on_result(time.monotonic() < self._waited_at + _AFTERMATH)
        elapsed = time.monotonic() - self._woken_at
        share = _SHARE_WHILE_WAITING if is_waiting else _SHARE
        self._loop.interval = min(max(_SHORTEST, share * elapsed), _LONGEST)

    def _watch_transactions(self, readers_file: ReadersFile) -> None:
        """Skip the long pause of reads while LiteFS applies one large transaction, or hangs."""
        has_applied = self.pending.applied_count != self._applied_count
        self._applied_count = self.pending.applied_count
        # Set this before reading the wait. One that begins later then wakes this thread (`_wake_if_idle`).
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
