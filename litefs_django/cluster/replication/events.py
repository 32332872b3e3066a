"""A thread that reads LiteFS's events (`GET /events`), and records them in PendingTransactions."""

import json
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from litefs_django.cluster.replication.pending_transactions import LiteFSRole, PendingTransactions
from litefs_django.litefs.positions import Position, Positions
from litefs_django.system.errors import LiteFSApiError
from litefs_django.system.threads import Loop

_RETRY = 0.5  # seconds
_TIMEOUT = 5  # seconds to connect


class OwnEvents:
    """Records the role of this node's LiteFS at `url`, and the transactions that it has applied.

    `read_positions` returns that LiteFS's positions, and may raise LiteFSApiError.
    """

    def __init__(self, pending: PendingTransactions, url: str, read_positions: Callable[[], Positions]) -> None:
        self._pending = pending
        self._url = url
        self._read_positions = read_positions
        self._is_replica = threading.Event()
        self._is_replica.set()
        self._loop = Loop("own-events", self._step, _RETRY)

    def start(self) -> None:
        self._loop.start()
        self._loop.wake()

    def set_primary(self, is_primary: bool) -> None:
        """Pause the reading while this node is the primary: it receives nothing, and each commit is an event."""
        if is_primary:
            self._pending.role = LiteFSRole.PRIMARY
            self._is_replica.clear()
        else:
            self._is_replica.set()

    def _step(self) -> None:
        self._is_replica.wait()
        with suppress(OSError):  # LiteFS does not run; the next step connects again
            self._follow()

    def _follow(self) -> None:
        for event in litefs_events(self._url):
            data = event["data"]
            if event["type"] == "tx":
                position = Position.parse(f"{data['txID']}/{data['postApplyChecksum']}")
                self._pending.record_applied(event["db"], position)
            else:
                # There is a new primary, or a new connection, before which events may be lost.
                self._pending.begin_stream(_role_in(data))
                self._pending.reset_applied(self._positions())
            if not self._is_replica.is_set():
                # Skip the pause before the next step: the role may change again at once.
                self._loop.wake()
                return

    def _positions(self) -> Positions:
        try:
            return self._read_positions()
        except LiteFSApiError:
            return {}


def _role_in(data: Mapping[str, Any]) -> LiteFSRole:
    """Return the role that an event "init" or "primaryChange" reports. Its "hostname" is that of the primary."""
    if data.get("isPrimary"):
        return LiteFSRole.PRIMARY
    return LiteFSRole.FOLLOWING if data.get("hostname") else LiteFSRole.BETWEEN_PRIMARIES


def litefs_events(url: str) -> Iterator[dict[str, Any]]:
    """Yield the events of the LiteFS at `url` until it stops. Raise OSError if it does not respond."""
    address = urlsplit(url)
    with socket.create_connection((address.hostname or "", address.port or 80), timeout=_TIMEOUT) as connection:
        # LiteFS sends nothing without transactions.
        connection.settimeout(None)
        connection.sendall(b"GET /events HTTP/1.0\r\n\r\n")
        with connection.makefile("rb") as lines:
            for line in lines:
                # Skip the headers, and a line that LiteFS has not finished.
                if line.startswith(b"{") and line.endswith(b"\n"):
                    yield json.loads(line)
