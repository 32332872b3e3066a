"""Confirms transactions to the primary once they are on this node's disk.

A *stream* is one response of the primary's LiteFS. Only the newest one counts, and it goes through these states:

1. Catching up (`use_stream`). The primary sends what this node lacks. Nothing is confirmed.
2. Ready (`on_ready`). The disk's thread waits until LiteFS has applied that, and empties the spool.
3. Confirming (`Stream.is_confirming`). Transactions collect in a batch, the thread stores one batch at a time, and
   each stored batch is confirmed.
4. Ended, by a newer stream or by the end of its connection.

A stream can end while the thread works for it. So each callback of the thread checks that its stream is still current.
"""

import asyncio
import logging
import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from time import monotonic
from typing import Any

from litefs_django.cluster.raft.local_member import LocalMember
from litefs_django.cluster.raft.rules.in_sync import Receipt
from litefs_django.cluster.replication.pending_transactions import PendingTransactions
from litefs_django.cluster.replication.stream import ResponseObserver, StreamParser
from litefs_django.cluster.standby.safekeeping import Batch, Safekeeper
from litefs_django.litefs.positions import Position, Positions, RecentPositions, format_positions
from litefs_django.system.event_loop import call_in_loop

logger = logging.getLogger(__name__)

MESSAGE = "received"

# Seconds between two messages while a large transaction arrives.
_PROGRESS_INTERVAL = 0.5
# A node that is not a standby collects transactions for this many seconds, and reports them in one message.
_COLLECT = 0.02
# The same while the primary has the standbys that it wants (Hello.unawaited).
_COLLECT_UNAWAITED = 0.2
# Seconds after which a write to the spool counts as hanging. The primary's next heartbeat comes after one second.
_HANGING = 0.9
# Seconds that a standby waits for LiteFS before new reads on its node have to wait.
_APPLY_TIMEOUT = 1.0


class ReceiptSender:
    """Stores what arrives from the primary, and confirms it. Runs on replicas, in the event loop.

    `received` is what this node has confirmed, or would. It is on the disk: LiteFS has applied it, or it is in the
    spool. `arrived` are the positions that LiteFS is about to reach. `has_followed` is False until a primary has
    brought this process up to date.
    """

    def __init__(self, member: LocalMember, incoming: PendingTransactions, keeper: Safekeeper) -> None:
        self.received = _read_spool(keeper)
        self.arrived: dict[str, Position] = {}
        self.has_followed = False
        self.incoming = incoming
        self.member = member
        self._keeper = keeper
        self.stream: Stream | None = None  # the newest one, until it ends; the disk's thread reads it
        self._next_message = 0.0  # the time at which the last message is due again
        self._collecting: asyncio.TimerHandle | None = None  # calls `_keep` for a batch for which no commit waits
        self._disk = _DiskThread()

    @property
    def do_commits_wait(self) -> bool:
        """True if this standby has been unable to confirm a transaction for a while, because LiteFS has to apply it."""
        is_standby = self.member.name in self.member.state.in_sync.receivers
        return is_standby and monotonic() > self._keeper.awaiting_since + _APPLY_TIMEOUT

    async def review(self, applied: Positions) -> None:
        """Correct `received` after a replay has found nothing in the spool that continues LiteFS's positions."""
        received = self.received
        is_outdated = await asyncio.to_thread(self._keeper.is_outdated)
        if self.received is not received:
            # A new confirmation has replaced it in the meantime.
            return
        if self._keeper.spool.is_damaged:
            self.received = Receipt("", received.positions, is_damaged=True)
        elif is_outdated:
            self.received = received.superseded(applied)

    def observe_connection(self) -> ConnectionWatch:
        """Return the observer of a new connection to the primary's LiteFS."""
        return ConnectionWatch(self)

    def use_stream(self, stream: Stream) -> None:
        """Make this stream the current one. LiteFS can also give up a stream, and begin another on its connection."""
        if self.stream is not stream:
            self._end_stream()
            self.stream = stream

    def on_ready(self, stream: Stream) -> None:
        """Confirm what this stream brings, once LiteFS has applied what it lacked."""
        self.use_stream(stream)
        lacked = stream.take_batch().positions
        self._disk.run(partial(self._keeper.begin, lacked, stream), partial(self._on_started, stream, lacked))

    def _on_started(self, stream: Stream, lacked: Positions, applied: Positions | None) -> None:
        if applied is None:
            return
        # If the primary creates a database that only this node has, the local TXIDs belong to another history.
        shared = {name: position for name, position in applied.items() if name not in stream.missing}
        shared.update(lacked)
        # The spool is empty now, so the old receipt is wrong even if the stream has ended.
        self.received = Receipt(self._keeper.spool.id, shared)
        if stream is self.stream:
            self.has_followed = True
            self.arrived = {**shared, **stream.batch.positions}
            stream.is_confirming = True
            self._send()
            self._keep()

    def on_close(self, connection: ConnectionWatch) -> None:
        if self.stream is not None and self.stream.connection is connection:
            self._end_stream()

    def _end_stream(self) -> None:
        """Tell the primary not to wait for further confirmations of the current stream, if there is one."""
        if self.stream is not None:
            self._cancel_collecting()
            self._send(is_last=True)
            self.stream = None

    def on_data(self, connection: ConnectionWatch) -> None:
        """Store and confirm what has arrived. While that takes long, repeat the last message regularly."""
        stream = self.stream
        if stream is None or stream.connection is not connection or not stream.is_confirming:
            return
        self.arrived.update(stream.batch.positions)
        self._keep_soon()
        if monotonic() > self._next_message:
            self._send()

    def on_change(self) -> None:
        """Stop collecting if the primary needs this node as a standby now. Call this after each change of the peers."""
        if self._collecting is not None and not self._is_unawaited():
            self._keep()

    def _is_unawaited(self) -> bool:
        if self.stream is None:
            return False
        primary = self.member.peers.get(self.stream.primary)
        return primary is not None and self.member.name in primary.unawaited

    def _keep_soon(self) -> None:
        """Store the batch at once if commits may be waiting for it."""
        if self.stream is None or not self.stream.batch.positions:
            return
        standbys = self.member.state.in_sync.receivers
        if not standbys or self.member.name in standbys:
            self._keep()
        elif self._collecting is None:
            delay = _COLLECT_UNAWAITED if self._is_unawaited() else _COLLECT
            self._collecting = asyncio.get_running_loop().call_later(delay, self._keep)

    def _keep(self) -> None:
        """Begin to store the batch. Later transactions form the next one."""
        self._cancel_collecting()
        stream = self.stream
        if stream is None or stream.is_keeping or not stream.batch.positions:
            return
        primary = self.member.peers.get(stream.primary)
        if primary is not None and not primary.is_synchronous:
            # Keep only the positions, in case the primary needs confirmations after all.
            stream.batch.transactions = None
            return
        batch = stream.take_batch()
        stream.is_keeping = True
        self._disk.run(partial(self._keeper.keep, batch, stream), partial(self._on_kept, stream, batch))

    def _on_kept(self, stream: Stream, batch: Batch, is_kept: bool) -> None:
        stream.is_keeping = False
        if is_kept and stream is self.stream:
            self.received = Receipt(self.received.id, {**self.received.positions, **batch.positions})
            self._send()
            self._keep_soon()

    def _cancel_collecting(self) -> None:
        if self._collecting is not None:
            self._collecting.cancel()
            self._collecting = None

    def _send(self, *, is_last: bool = False) -> None:
        """Send all positions, because messages can get lost. An empty id tells the primary not to wait for more."""
        stream = self.stream
        if stream is None or not stream.is_confirming:
            return
        primary = self.member.peers.get(stream.primary)
        if primary is None or not primary.is_synchronous:
            return
        now = monotonic()
        self._next_message = now + _PROGRESS_INTERVAL
        is_hanging = now > self._keeper.writing_since + _HANGING
        message = {
            "type": MESSAGE,
            "id": "" if is_last or is_hanging else self.received.id,
            "grant": stream.grant,
            "positions": format_positions(self.received.positions),
            "is_slow": now < self._keeper.slow_until,
        }
        self.member.connections.send_now(stream.primary, message)


def _read_spool(keeper: Safekeeper) -> Receipt:
    """Return what an earlier process may have confirmed, apart from what LiteFS had applied by then."""
    spool = keeper.spool
    try:
        transactions = spool.read()
    except OSError as error:
        logger.error("Cannot read %s, continuing without it: %s", spool.path, error)
        return Receipt("", {})
    positions = {transaction.database: transaction.position for transaction in transactions}
    return Receipt("" if spool.is_damaged else spool.id, positions, spool.is_damaged)


class _DiskThread:
    """Runs one call at a time. Each commit waits for one, and asyncio's executor takes three more turns of the loop."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[tuple[Callable[[], Any], Callable[[Any], None], asyncio.AbstractEventLoop]]
        self._calls = SimpleQueue()
        threading.Thread(target=self._run_calls, name="litefs-spool", daemon=True).start()

    def run(self, work: Callable[[], Any], on_result: Callable[[Any], None]) -> None:
        """Call `on_result` in the event loop. An error of `work` is raised there instead, which ends the process."""
        self._calls.put((work, on_result, asyncio.get_running_loop()))

    def _run_calls(self) -> None:
        while True:
            work, on_result, loop = self._calls.get()
            try:
                finish = partial(on_result, work())
            except BaseException as error:
                finish = partial(_raise, error)
            call_in_loop(loop, finish)


def _raise(error: BaseException) -> None:
    raise error


class ConnectionWatch:
    """The data of one connection, before this node's LiteFS gets it."""

    def __init__(self, receipts: ReceiptSender) -> None:
        self._receipts = receipts
        self._parser = StreamParser(lambda: Stream(receipts, self))

    def feed(self, data: bytes) -> None:
        self._receipts.incoming.set_connected(True)
        self._parser.feed(data)
        self._receipts.on_data(self)

    def close(self) -> None:
        self._receipts.incoming.set_connected(False)
        self._receipts.on_close(self)


class Stream(ResponseObserver):
    """The transactions of one response, which LiteFS reads until the primary changes or the connection is lost."""

    def __init__(self, receipts: ReceiptSender, connection: ConnectionWatch) -> None:
        lease = receipts.member.state.lease
        # If the lease has just ended, no peer has the name "", and nothing is sent.
        self.primary = lease.node if lease else ""
        self.grant = lease.grant if lease else 0
        self.connection = connection
        self.batch = Batch()  # has arrived, and is not being stored yet
        self.delivered = RecentPositions()  # of all transactions that have arrived
        self.missing: set[str] = set()  # the databases that the primary lacked at first
        self.is_confirming = False
        self.is_keeping = False  # True while the disk's thread stores the previous batch
        self._receipts = receipts

    def is_current(self) -> bool:
        return self._receipts.stream is self

    def take_batch(self) -> Batch:
        batch = self.batch
        self.batch = Batch()
        return batch

    def on_begin(self, database: str, txid: int) -> None:
        self._receipts.use_stream(self)
        self._receipts.incoming.add(database, txid)

    def on_transaction(self, database: str, position: Position, content: bytes | None) -> None:
        self.delivered.add(database, position)
        self.batch.add(database, position, content)

    def on_missing(self, database: str) -> None:
        self.missing.add(database)

    def on_ready(self) -> None:
        self._receipts.on_ready(self)
