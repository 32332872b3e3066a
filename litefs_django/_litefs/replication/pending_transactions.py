"""Reports replicated transactions that wait for this machine's readers.

LiteFS applies a transaction only while no connection on this machine reads from the database. With several busy
processes that may never happen, so readers pause while the node file reports a waiting transaction.
"""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from litefs_django._litefs.databases.positions import Positions
from litefs_django._litefs.errors import LiteFSApiError
from litefs_django._litefs.system.node_file import NOT_WAITING, boottime_ns
from litefs_django._litefs.system.threads import Loop

_MAX_WAIT_NS = 1_000_000_000  # after which a new transaction makes readers pause again
_RETRY = 0.5  # seconds
_KEEPALIVE = 5  # seconds; LiteFS sends nothing without transactions


class PendingTransactions:
    """The transactions that LiteFS has received but not applied.

    `publish` writes `waiting_since`, `litefs` is the URL of this node's LiteFS. With Raft, the relay's observer calls
    `set_connected` and `add`. Otherwise, `find_primary` returns the URL of the primary's LiteFS, or None on the
    primary, and `read_positions` the positions of this node's LiteFS.
    """

    def __init__(
        self,
        publish: Callable[[int], None],
        litefs: str,
        find_primary: Callable[[], str | None] | None = None,
        read_positions: Callable[[], Positions] = lambda: {},
    ) -> None:
        self._read_positions = read_positions
        self._publish = publish
        self._is_connected = False
        self._waiting: dict[str, int] = {}  # the last TXID of each database
        self._applied: dict[str, int] = {}
        self._since = 0
        self._lock = threading.RLock()
        self._is_replica = threading.Event()
        self._is_replica.set()
        self._own_events = _repeat("own-events", lambda: self._follow_litefs(litefs))
        if find_primary is not None:
            _repeat("primary-events", lambda: self._follow_primary(find_primary()))

    def set_primary(self, is_primary: bool) -> None:
        """With True, stop reading LiteFS's events: a primary receives no transactions, and each commit is an event."""
        if is_primary:
            self._is_replica.clear()
        else:
            self._is_replica.set()

    def set_connected(self, is_connected: bool) -> None:
        """Publish NOT_WAITING with a connection to the primary, and 0 without.

        With 0, readers do not keep their lock: LiteFS also waits for them before it reconnects or becomes the primary
        (v0.5.14, store.go: Recover).
        """
        if is_connected == self._is_connected:
            return
        with self._lock:
            self._is_connected = is_connected
            self._waiting.clear()
            self._publish(NOT_WAITING if is_connected else 0)

    def add(self, database: str, txid: int) -> None:
        """Record a transaction that LiteFS is about to receive."""
        now = boottime_ns()
        with self._lock:
            if txid == self._applied.get(database):
                # The event of this node's LiteFS came before the primary's.
                self._remove(database, txid)
                return
            if now > self._since + _MAX_WAIT_NS:
                self._waiting.clear()
            if not self._waiting:
                self._since = now
                self._publish(now)
            self._waiting[database] = txid

    def _remove(self, database: str, txid: int) -> None:
        with self._lock:
            self._applied[database] = txid
            if database in self._waiting and txid >= self._waiting[database]:
                del self._waiting[database]
                if not self._waiting:
                    self._publish(NOT_WAITING)

    def _forget(self) -> None:
        """Begin again with what LiteFS has applied: the primary's events about that may still arrive."""
        try:
            positions = self._read_positions()
        except LiteFSApiError:
            positions = {}
        with self._lock:
            self._applied = {name: position.txid for name, position in positions.items()}
            if self._waiting:
                self._waiting.clear()
                self._publish(NOT_WAITING)

    def _follow_litefs(self, url: str) -> None:
        self._is_replica.wait()
        for event in litefs_events(url):
            if not self._is_replica.is_set():
                # Skip the pause before the next call: the role may change again at once.
                self._own_events.wake()
                return
            if event["type"] == "tx":
                self._remove(event["db"], int(event["data"]["txID"], 16))
            else:
                # There is a new primary, or a new connection, before which events may be lost.
                self._forget()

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
