"""Records in the node file when a replica's LiteFS began to need its lock, so that new reads wait (DESIGN.md)."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from litefs_django._litefs.databases.positions import Position, Positions, RecentPositions
from litefs_django._litefs.errors import LiteFSApiError
from litefs_django._litefs.system.node_file import NOT_WAITING, boottime_ns
from litefs_django._litefs.system.threads import Loop

# The wait begins again, and with it the readers' pauses:
_MAX_WAIT_NS = 10_000_000_000  # after this time, with the next transaction that arrives
_BACKLOG_NS = 3_000_000_000  # after this time, with the next one that LiteFS applies
_STEADY_NS = 800_000_000  # after this time, if LiteFS applies one that has arrived within _PROMPT_NS
_PROMPT_NS = 100_000_000
_RETRY = 0.5  # seconds
_KEEPALIVE = 5  # seconds; LiteFS sends nothing without transactions


class PendingTransactions:
    """The transactions that LiteFS has received but not applied.

    `publish` writes `waiting_since`, `litefs` is the URL of this node's LiteFS. With Raft, the relay's observer calls
    `set_connected` and `add`. Otherwise, `find_primary` returns the URL of the primary's LiteFS, or None on the
    primary. `read_positions` returns the positions of this node's LiteFS.

    `is_between_primaries` is True while LiteFS is neither the primary nor following one. `on_change` is called after
    that or the connection may have changed, and `on_wait` with each event during a wait. Both run in any thread.
    """

    def __init__(
        self,
        publish: Callable[[int], None],
        litefs: str,
        find_primary: Callable[[], str | None] | None = None,
        read_positions: Callable[[], Positions] = lambda: {},
    ) -> None:
        self.is_between_primaries = False
        self.on_change: Callable[[], None] = lambda: None
        self.on_wait: Callable[[], None] = lambda: None
        self.applied_count = 0
        self._read_positions = read_positions
        self._publish = publish
        self._sees_stream = find_primary is None
        self._is_following = False
        self._is_connected = False
        self._is_blocked = False
        self._recent = RecentPositions()
        self._arrivals: dict[tuple[str, int], int] = {}  # the time of each waiting transaction
        self._waiting: dict[str, int] = {}  # the last TXID of each database
        self._applied: dict[str, int] = {}
        self._since = 0
        self._lock = threading.RLock()
        self._is_replica = threading.Event()
        self._is_replica.set()
        self._own_events = _repeat("own-events", lambda: self._follow_litefs(litefs))
        if find_primary is not None:
            _repeat("primary-events", lambda: self._follow_primary(find_primary()))

    @property
    def may_miss_wait(self) -> bool:
        """True if LiteFS may be waiting with a transaction that is not recorded here.

        It applies the rest of a lost stream before it notices the loss. And the primary's events do not show the
        transactions with which a replica catches up.
        """
        sees_all = self._sees_stream and self._is_connected
        return self._is_following and not sees_all and not self._waiting

    def set_primary(self, is_primary: bool) -> None:
        """With True, stop reading LiteFS's events: a primary receives no transactions, and each commit is an event."""
        if is_primary:
            self.is_between_primaries = False
            self._is_following = False
            self._is_replica.clear()
        else:
            self._is_replica.set()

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
                return
            if self._is_older(_MAX_WAIT_NS):
                # An event may have been missed.
                self._waiting.clear()
                self._arrivals.clear()
                self._since = 0
            self._waiting[database] = txid
            self._arrivals[database, txid] = boottime_ns()
            self._update()

    def has_applied(self, database: str, position: Position) -> bool:
        """Return True if LiteFS has just reported this transaction of its current stream. It is on the disk then."""
        return self._recent.has(database, position)

    def seconds_waited(self) -> float:
        """Return how long LiteFS has needed its lock; 0.0 if it does not."""
        since = self._since
        return (boottime_ns() - since) / 1e9 if since else 0.0

    def _is_older(self, age: int) -> bool:
        return self._since != 0 and boottime_ns() > self._since + age

    def _update(self) -> None:
        """Publish the state. The caller holds the lock."""
        if self._waiting or self._is_blocked:
            self._since = self._since or boottime_ns()
            self._publish(self._since)
            self.on_wait()
        else:
            self._since = 0
            self._arrivals.clear()
            self._publish(NOT_WAITING if self._is_connected else 0)

    def _remove(self, database: str, txid: int) -> None:
        with self._lock:
            self._applied[database] = txid
            self._is_blocked = False
            if database in self._waiting and txid >= self._waiting[database]:
                del self._waiting[database]
            # Under steady writes, some transaction is always waiting, although LiteFS keeps up.
            is_prompt = boottime_ns() < self._arrivals.pop((database, txid), 0) + _PROMPT_NS
            if self._is_older(_STEADY_NS if is_prompt else _BACKLOG_NS):
                self._since = 0
            self._update()

    def _on_transaction(self, database: str, position: Position) -> None:
        self._recent.add(database, position)
        self.applied_count += 1
        self._remove(database, position.txid)

    def _on_role(self, data: Mapping[str, Any]) -> None:
        """Begin again with what LiteFS has applied: the primary's events about that may still arrive."""
        self._recent = RecentPositions()
        self.is_between_primaries = not data.get("isPrimary") and not data.get("hostname")
        self._is_following = not data.get("isPrimary") and bool(data.get("hostname"))
        self.on_change()
        try:
            positions = self._read_positions()
        except LiteFSApiError:
            positions = {}
        with self._lock:
            self._applied = {name: position.txid for name, position in positions.items()}
            # A new stream can bring its first transactions before this event is read.
            self._waiting = {name: txid for name, txid in self._waiting.items() if txid > self._applied.get(name, txid)}
            self._update()

    def _follow_litefs(self, url: str) -> None:
        self._is_replica.wait()
        for event in litefs_events(url):
            data = event["data"]
            if event["type"] == "tx":
                self._on_transaction(event["db"], Position.parse(f"{data['txID']}/{data['postApplyChecksum']}"))
            else:
                # There is a new primary, or a new connection, before which events may be lost.
                self._on_role(data)
            if not self._is_replica.is_set():
                # Skip the pause before the next call: the role may change again at once.
                self._own_events.wake()
                return

    def _follow_primary(self, url: str | None) -> None:
        if url is None:
            return
        try:
            for event in litefs_events(url):
                match event["type"]:
                    case "init":  # the first event
                        self.set_connected(True)
                    case "tx":
                        self.add(event["db"], int(event["data"]["txID"], 16))
                    case "primaryChange":
                        return
        finally:
            self.set_connected(False)


def _repeat(name: str, follow: Callable[[], None]) -> Loop:
    """Call `follow` in a thread, and again when its LiteFS has stopped."""

    def step() -> None:
        with suppress(OSError):
            follow()

    loop = Loop(name, step, _RETRY).start()
    loop.wake()
    return loop


def litefs_events(url: str) -> Iterator[dict[str, Any]]:
    """Yield the events of the LiteFS at `url` until it stops. Raise OSError if it does not respond."""
    address = urlsplit(url)
    with socket.create_connection((address.hostname or "", address.port or 80), timeout=_KEEPALIVE) as connection:
        connection.settimeout(None)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _KEEPALIVE)
        connection.sendall(b"GET /events HTTP/1.0\r\n\r\n")
        for line in connection.makefile("rb"):
            if line.startswith(b"{"):  # not a header
                yield json.loads(line)
