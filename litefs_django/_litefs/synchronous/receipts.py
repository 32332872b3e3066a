"""Confirms transactions to the primary once this node has received them."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from pathlib import Path
from time import monotonic

from litefs_django._litefs.databases.positions import Position, Positions, format_positions
from litefs_django._litefs.databases.transaction_files import history_contains
from litefs_django._litefs.raft.local_member import LocalMember
from litefs_django._litefs.raft.rules.in_sync import Receipt
from litefs_django._litefs.raft.rules.state import HeldLease
from litefs_django._litefs.replication.pending_transactions import PendingTransactions
from litefs_django._litefs.replication.stream import StreamParser
from litefs_django._litefs.system.async_tasks import BackgroundTasks

MESSAGE = "received"

# Seconds between two messages while a large transaction arrives.
_PROGRESS_INTERVAL = 0.5
# A node that is not a standby collects transactions for this many seconds, and reports them in one message.
_COLLECT = 0.02
# The same while the primary has the standbys that it wants (Hello.unawaited).
_COLLECT_UNAWAITED = 0.2
# Seconds until LiteFS's positions are read again: at first, and at most.
_RETRY = 0.01
_MAX_RETRY = 0.5


class ReceiptSender:
    """Runs on replicas, in the event loop.

    `received` is what LiteFS has applied or will apply. The primary counts on it if this node confirms transactions.
    `read_positions` returns LiteFS's positions; None if it does not answer.
    """

    def __init__(
        self,
        member: LocalMember,
        incoming: PendingTransactions,
        data_path: Path,
        read_positions: Callable[[], Positions | None],
    ) -> None:
        self.received = Receipt(secrets.token_hex(8), {})
        self.incoming = incoming
        self._member = member
        self._data_path = data_path
        self._read_positions = read_positions
        self._stream: Stream | None = None  # the newest one
        self._next_message = 0.0
        self._collecting: asyncio.TimerHandle | None = None
        self._tasks = BackgroundTasks()

    @property
    def lease(self) -> HeldLease | None:
        return self._member.state.lease

    def open_connection(self) -> ConnectionWatch:
        """Return the observer of a new connection to the primary's LiteFS."""
        return ConnectionWatch(self)

    def begin(self, stream: Stream) -> None:
        """Confirm nothing until `start`. LiteFS can also give up a stream and begin another one on its connection."""
        if self._stream is not stream:
            self.stop()
            self._stream = stream

    def start(self, stream: Stream) -> None:
        """Confirm what this stream brings, once LiteFS has applied what it lacked. With a full disk it never does."""
        self._tasks.start(self._start(stream, lacked=dict(stream.received)))

    async def _start(self, stream: Stream, lacked: Positions) -> None:
        pause = _RETRY
        applied = await asyncio.to_thread(self._read_applied, lacked)
        while applied is None and stream is self._stream:
            await asyncio.sleep(pause)
            pause = min(2 * pause, _MAX_RETRY)
            applied = await asyncio.to_thread(self._read_applied, lacked)
        if applied is None or stream is not self._stream:
            return
        # LiteFS may have lost what it had not read from the last stream. That kept this node from becoming the primary.
        self.received = Receipt(self.received.id, {**applied, **stream.received})
        stream.is_confirmed = True
        self._send(self.received.id)

    def _read_applied(self, lacked: Positions) -> Positions | None:
        """Return LiteFS's positions once it has applied these; None before.

        A higher TXID is not enough: it can be from another history, which the primary is about to replace.
        """
        applied = self._read_positions()
        if applied is None:
            return None
        has_applied = all(
            name in applied and (applied[name] == position or history_contains(self._data_path, name, position))
            for name, position in lacked.items()
        )
        return applied if has_applied else None

    def stop(self, connection: ConnectionWatch | None = None) -> None:
        """Tell the primary not to wait for confirmations: LiteFS has lost its stream, or this connection."""
        if self._stream is not None and connection in (None, self._stream.connection):
            self._send("")
            self._stream = None

    def confirm(self, connection: ConnectionWatch) -> None:
        """Send the primary what has arrived. While a large transaction arrives, repeat that regularly."""
        stream = self._stream
        if stream is None or stream.connection is not connection or not stream.is_confirmed:
            return
        has_new = stream.has_new
        if not has_new and monotonic() <= self._next_message:
            return
        stream.has_new = False
        self.received = Receipt(self.received.id, {**self.received.positions, **stream.received})
        standbys = self._member.state.in_sync.receivers
        may_be_awaited = not standbys or self._member.name in standbys
        if may_be_awaited or not has_new:
            self._send(self.received.id)
        elif self._collecting is None:
            delay = _COLLECT_UNAWAITED if self._is_unawaited() else _COLLECT
            self._collecting = asyncio.get_running_loop().call_later(delay, self._send, self.received.id)

    def on_change(self) -> None:
        """Call this after each change of the peers. The primary may need this node as a standby now."""
        if self._collecting is not None and not self._is_unawaited():
            self._send(self.received.id)

    def _is_unawaited(self) -> bool:
        if self._stream is None:
            return False
        primary = self._member.peers.get(self._stream.primary)
        return primary is not None and self._member.name in primary.unawaited

    def _send(self, id: str) -> None:
        """Send all positions, because messages can get lost. An empty `id` means that no more confirmations follow."""
        if self._collecting is not None:
            self._collecting.cancel()
            self._collecting = None
        stream = self._stream
        if stream is None or not stream.is_confirmed:
            return
        primary = self._member.peers.get(stream.primary)
        if primary is not None and primary.is_synchronous:
            self._next_message = monotonic() + _PROGRESS_INTERVAL
            positions = format_positions(self.received.positions)
            message = {"type": MESSAGE, "id": id, "grant": stream.grant, "positions": positions}
            self._member.connections.send_now(stream.primary, message)


class ConnectionWatch:
    """The data of one connection, before this node's LiteFS gets it."""

    def __init__(self, receipts: ReceiptSender) -> None:
        self._receipts = receipts
        self._parser = StreamParser(lambda: Stream(receipts, self))

    def feed(self, data: bytes) -> None:
        self._receipts.incoming.set_connected(True)
        self._parser.feed(data)
        self._receipts.confirm(self)

    def close(self) -> None:
        self._receipts.incoming.set_connected(False)
        self._receipts.stop(self)


class Stream:
    """The transactions of one response, which LiteFS reads until the primary changes or the connection is lost."""

    def __init__(self, receipts: ReceiptSender, connection: ConnectionWatch) -> None:
        lease = receipts.lease
        self.primary = lease.node if lease else ""
        self.grant = lease.grant if lease else 0
        self.connection = connection
        self.received: dict[str, Position] = {}
        self.has_new = False
        self.is_confirmed = False
        self._receipts = receipts

    def on_begin(self, database: str, txid: int) -> None:
        self._receipts.begin(self)
        self._receipts.incoming.add(database, txid)

    def on_transaction(self, database: str, position: Position) -> None:
        self.received[database] = position
        self.has_new = True

    def on_ready(self) -> None:
        self._receipts.begin(self)
        self._receipts.start(self)
