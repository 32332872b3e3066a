"""Records in the node file when a replica's LiteFS began to need its lock, so that new reads wait (DESIGN.md)."""

import threading
from collections.abc import Callable
from enum import Enum, auto

from litefs_django.ipc.node_file import NOT_WAITING, boottime_ns
from litefs_django.litefs.positions import Position, Positions, RecentPositions

# Readers pause by the age of the wait (DESIGN.md, "Readers make room"). These limits restart that age. They depend on
# _SLOW_READ_TIMEOUT, _LONG_PAUSE and _CYCLE in db/backends/sqlite3/reading/making_room.py.

# A new transaction restarts a wait of this age, because an event may have been missed. It equals _CYCLE, so that the
# restart does not make long pauses more frequent.
_MAX_WAIT_NS = 10_000_000_000
# Any applied transaction restarts a wait of this age, so that the next long pause for further ones comes after
# _SLOW_READ_TIMEOUT, and not after _CYCLE. It lies near the end of the first long pause, which takes _LONG_PAUSE.
_CATCHING_UP_NS = 3_000_000_000
# A promptly applied transaction restarts a wait of this age. It must be below _SLOW_READ_TIMEOUT, or steady writes
# would cause a long pause of all reads.
_STEADY_NS = 800_000_000
# A transaction is prompt if LiteFS applies it within this time after its arrival: no slow read has delayed it.
_PROMPT_NS = 100_000_000


class LiteFSRole(Enum):
    UNKNOWN = auto()  # before the first event
    PRIMARY = auto()
    FOLLOWING = auto()
    BETWEEN_PRIMARIES = auto()  # neither the primary, nor following one


class PendingTransactions:
    """The transactions that LiteFS has received but not applied.

    Three threads report here. The relay calls `add` and `set_connected`, LockWatch calls `set_blocked`, and
    OwnEvents reports what LiteFS has done. Any thread may read.

    `publish` writes `waiting_since`. `on_change` is called after the role or the connection may have changed, and
    `on_wait` with each event during a wait. All three run in any thread.
    """

    def __init__(self, publish: Callable[[int], None]) -> None:
        self.on_change: Callable[[], None] = lambda: None
        self.on_wait: Callable[[], None] = lambda: None
        self._publish = publish
        # Only OwnEvents writes these. It also sets `role` from the event loop, which is one atomic assignment.
        self.role = LiteFSRole.UNKNOWN
        self.applied_count = 0
        self._recent = RecentPositions()  # applied in the current stream
        # Changes of the following attributes need the lock.
        self._lock = threading.RLock()
        self._is_connected = False
        self._is_blocked = False
        self._waiting: dict[str, int] = {}  # the last TXID of each database
        self._applied: dict[str, int] = {}  # the same for applied transactions
        self._arrivals: dict[tuple[str, int], int] = {}  # the time of each waiting transaction
        self._uncertain: set[str] = set()  # databases for which a snapshot may be waiting
        self._since = 0  # the start of the wait, or 0

    @property
    def is_between_primaries(self) -> bool:
        return self.role is LiteFSRole.BETWEEN_PRIMARIES

    @property
    def may_miss_wait(self) -> bool:
        """True if LiteFS may be waiting with a transaction that is not recorded here."""
        # LiteFS applies the rest of a lost stream before it notices the loss.
        sees_all = self._is_connected and not self._uncertain
        return self.role is LiteFSRole.FOLLOWING and not sees_all and not self._waiting

    def set_connected(self, is_connected: bool) -> None:
        """Note if the primary's transactions are reported here. Readers keep their lock only while they are."""
        if is_connected == self._is_connected:
            return
        with self._lock:
            self._is_connected = is_connected
            self._waiting.clear()
            self._update()
        self.on_change()

    def set_blocked(self, is_blocked: bool) -> None:
        """Note if LiteFS waits for its lock, whatever it needs the lock for (lock_watch.py)."""
        with self._lock:
            self._is_blocked = is_blocked
            self._update()

    def add(self, database: str, txid: int) -> None:
        """Record a transaction that LiteFS is about to receive."""
        with self._lock:
            if txid == self._applied.get(database):
                # The event of this node's LiteFS came before the primary's.
                self._remove(database, txid)
                self._mark_uncertain({database})
                return
            if self._is_older(_MAX_WAIT_NS):
                # An event may have been missed.
                self._waiting.clear()
                self._arrivals.clear()
                self._since = 0
            self._waiting[database] = txid
            self._arrivals[database, txid] = boottime_ns()
            self._update()

    def record_applied(self, database: str, position: Position) -> None:
        """Record a transaction that LiteFS has applied."""
        self._recent.add(database, position)
        self.applied_count += 1
        with self._lock:
            self._uncertain.discard(database)
            self._remove(database, position.txid)

    def begin_stream(self, role: LiteFSRole) -> None:
        """Record LiteFS's new role. The transactions of its former stream no longer count for `has_applied`."""
        self._recent = RecentPositions()
        self.role = role
        self.on_change()

    def reset_applied(self, positions: Positions) -> None:
        """Begin again with what LiteFS has applied: the primary's events about that may still arrive."""
        with self._lock:
            self._applied = {name: position.txid for name, position in positions.items()}
            announced = set(self._waiting)
            # A new stream can bring its first transactions before this event is read.
            self._waiting = {
                name: txid
                for name, txid in self._waiting.items()
                if name in self._applied and txid > self._applied[name]
            }
            self._update()
            self._mark_uncertain(announced - self._waiting.keys())

    def has_applied(self, database: str, position: Position) -> bool:
        """Return True if LiteFS has just reported this transaction of its current stream. It is on the disk then."""
        return self._recent.has(database, position)

    def seconds_waited(self) -> float:
        """Return how long LiteFS has needed its lock; 0.0 if it does not."""
        since = self._since
        return (boottime_ns() - since) / 1e9 if since else 0.0

    def _mark_uncertain(self, databases: set[str]) -> None:
        """Let LockWatch ask LiteFS: a TXID that seems applied may belong to a snapshot of another history."""
        if databases:
            self._uncertain |= databases
            self.on_change()

    def _is_older(self, age: int) -> bool:
        return self._since != 0 and boottime_ns() > self._since + age

    def _update(self) -> None:
        """Publish the state. A wait without a start begins now. The caller holds the lock."""
        if self._waiting or self._is_blocked:
            self._since = self._since or boottime_ns()
            self._publish(self._since)
            self.on_wait()
        else:
            self._since = 0
            self._arrivals.clear()
            # Without a connection, a transaction could arrive unnoticed. The node file has 0 for "unknown".
            self._publish(NOT_WAITING if self._is_connected else 0)

    def _remove(self, database: str, txid: int) -> None:
        with self._lock:
            self._applied[database] = txid
            self._is_blocked = False
            if database in self._waiting and txid >= self._waiting[database]:
                del self._waiting[database]
            # Under steady writes, some transaction is always waiting, although LiteFS keeps up.
            arrived_at = self._arrivals.pop((database, txid), None)
            is_prompt = arrived_at is not None and boottime_ns() < arrived_at + _PROMPT_NS
            if self._is_older(_STEADY_NS if is_prompt else _CATCHING_UP_NS):
                self._since = 0
            self._update()
