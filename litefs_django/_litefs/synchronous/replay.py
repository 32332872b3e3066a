"""Applies the transactions in the spool that LiteFS has lost in a restart, before this node becomes the primary."""

from __future__ import annotations

import logging
import time

from litefs_django._litefs.databases.positions import Position, Positions
from litefs_django._litefs.databases.transaction_files import continues
from litefs_django._litefs.replication.last_transactions import apply_files
from litefs_django._litefs.synchronous.spool import Spool
from litefs_django._litefs.system.readers_file import ReadersFile

logger = logging.getLogger(__name__)

# Seconds for one database in one call. LiteFS's lock expires after 30.
_TIMEOUT = 10.0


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
        count = apply_files(litefs_url, readers_file, database, contents, time.monotonic() + _TIMEOUT)
        logger.info("Applied %d transaction(s) of %s from the spool before taking over", count, database)
    return bool(files)
