"""Makes received transactions durable: writes them to the spool, or waits until LiteFS has applied them.

If LiteFS has lost some in a restart, `replay` applies them from the spool before this node becomes the primary.
"""

import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from litefs_django.cluster.replication.last_transactions import apply_files
from litefs_django.cluster.standby.spool import MAX_SIZE, Spool, Transaction
from litefs_django.ipc.readers_file import ReadersFile
from litefs_django.litefs.positions import Position, Positions, RecentPositions
from litefs_django.litefs.transaction_files import continues

logger = logging.getLogger(__name__)

# Seconds until LiteFS's positions are read again: at first, and at most.
_RETRY = 0.005
_MAX_RETRY = 0.1
# After _SLOW_WRITES writes in a row of over _SLOW_WRITE seconds each, a disk counts as slow for _SLOW_FOR seconds.
_SLOW_WRITES = 3
_SLOW_WRITE = 0.2
_SLOW_FOR = 60.0
# Seconds for one database in one `replay`. LiteFS's lock expires after 30.
_REPLAY_TIMEOUT = 10.0


class Batch:
    """Transactions that have arrived one after the other. `transactions` is None if the spool cannot take them all."""

    def __init__(self) -> None:
        self.positions: dict[str, Position] = {}
        self.last: tuple[str, Position] | None = None
        self.transactions: list[Transaction] | None = []
        self._size = 0

    def add(self, database: str, position: Position, content: bytes | None) -> None:
        self.positions[database] = position
        self.last = database, position
        self._size += len(content or b"")
        if content is None or self._size > MAX_SIZE:
            self.transactions = None
        elif self.transactions is not None:
            self.transactions.append(Transaction(database, position, content))


class Source(Protocol):
    """The stream that has delivered the transactions."""

    delivered: RecentPositions

    def is_current(self) -> bool: ...


@dataclass(eq=False)
class Safekeeper:
    """Gets batches onto the disk. The methods block, must run one at a time, and give up when their stream ends."""

    spool: Spool
    read_positions: Callable[[], Positions | None]  # LiteFS's; None if it does not answer
    has_applied: Callable[[str, Position], bool]  # True if LiteFS has reported that it has applied a transaction
    followed: Callable[[], str]  # `UnreplicatedSaver.followed_grant`

    def __post_init__(self) -> None:
        # Other threads may read these times.
        self.writing_since = math.inf  # while a write to the spool is running
        self.awaiting_since = math.inf  # while `keep` waits for LiteFS
        self.slow_until = 0.0
        self._last: tuple[str, Position] | None = None  # in the spool
        self._slow_writes = 0
        self._problem = ""

    def begin(self, lacked: Positions, stream: Source) -> Positions | None:
        """Wait until LiteFS has applied what it lacked when it connected, and empty the spool. Return the positions.

        The primary has each acknowledged transaction. So from then on, the spool has none that LiteFS lacks.
        """
        applied = self._wait_for_litefs(lacked, stream)
        while applied is not None and stream.is_current():
            try:
                self.spool.clear(self.followed())
            except OSError as error:
                self._log(error)
                time.sleep(_MAX_RETRY)
            else:
                self._last = None
                return applied
        return None

    def is_outdated(self) -> bool:
        """Return True if LiteFS has begun to follow another primary since the spool was emptied. Thread-safe."""
        return self.spool.is_outdated(self.followed())

    def keep(self, batch: Batch, stream: Source) -> bool:
        """Return True once the batch is on the disk."""
        # LiteFS applies a stream in order. If it has one transaction, it has all earlier ones.
        if self._last is None or self.has_applied(*self._last):
            self.spool.rewind()
        if batch.last is not None and self.has_applied(*batch.last):
            self._last = None
            return True
        if batch.transactions is not None and self._append(batch.transactions):
            self._last = batch.last
            return True
        self.awaiting_since = time.monotonic()
        applied = self._wait_for_litefs(batch.positions, stream)
        self.awaiting_since = math.inf
        if applied is None:
            return False
        self._last = None
        return True

    def _append(self, transactions: list[Transaction]) -> bool:
        began = time.monotonic()
        self.writing_since = began
        try:
            is_written = self.spool.append(transactions)
        except OSError as error:
            self._log(error)
            return False
        finally:
            self.writing_since = math.inf
        ended = time.monotonic()
        self._slow_writes = self._slow_writes + 1 if ended > began + _SLOW_WRITE else 0
        if self._slow_writes >= _SLOW_WRITES:
            self.slow_until = ended + _SLOW_FOR
        self._problem = ""
        return is_written

    def _log(self, error: OSError) -> None:
        if str(error) != self._problem:
            self._problem = str(error)
            logger.error("Cannot write %s: %s", self.spool.path, error)

    def _wait_for_litefs(self, wanted: Positions, stream: Source) -> Positions | None:
        """Return LiteFS's positions once it has applied these. With a full disk, it never does."""
        pause = _RETRY
        while stream.is_current():
            applied = self.read_positions()
            if applied is not None and _has_reached(applied, wanted, stream.delivered):
                return applied
            time.sleep(pause)
            pause = min(1.2 * pause, _MAX_RETRY)
        return None


def _has_reached(applied: Positions, wanted: Positions, delivered: RecentPositions) -> bool:
    """Return True if LiteFS is at each wanted position, or at a later one of the same stream.

    A higher TXID alone proves nothing, even with the wanted position in its history. It can be that of a former
    primary's last transactions, which a snapshot is about to remove.
    """
    for database, position in wanted.items():
        found = applied.get(database)
        if found is None or found.txid < position.txid:
            return False
        if found != position and not delivered.has(database, found):
            return False
    return True


def replay(spool: Spool, litefs_url: str, readers_file: ReadersFile, applied: Positions, target: Positions) -> bool:
    """Apply the transactions that continue LiteFS's positions, up to `target`. Return False if there are none.

    Blocks. Call this only while LiteFS waits for the lease. Raise OSError or LiteFSApiError.
    """
    files: dict[str, list[bytes]] = {}
    reached: dict[str, Position] = dict(applied)
    for database, position, content in spool.read():
        is_wanted = database in target and position.txid <= target[database].txid
        if is_wanted and database in reached and continues(content, reached[database]):
            files.setdefault(database, []).append(content)
            reached[database] = position
    for database, contents in files.items():
        count = apply_files(litefs_url, readers_file, database, contents, time.monotonic() + _REPLAY_TIMEOUT)
        logger.info("Applied %d transaction(s) of %s from the spool before taking over", count, database)
    return bool(files)
