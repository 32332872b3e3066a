"""Proves that a backup can be restored."""

from __future__ import annotations

from collections.abc import Callable

from litefs_django._litefs.backup.restore import plan, read_database
from litefs_django._litefs.backup.store import BackupStore

# Seconds between two tests: a day for each GB, at most a week.
_INTERVAL = 86400.0
_MAX_INTERVAL = 7 * _INTERVAL


def interval(size: int) -> float:
    """Return the seconds between two tests of a database with this size in bytes."""
    return min(_MAX_INTERVAL, _INTERVAL * max(1.0, size / 1e9))


def prove(store: BackupStore, report: Callable[[int, int], None] = lambda done, total: None) -> int:
    """Restore the newest state without writing it anywhere, and return its TXID.

    `report` receives the bytes done and their total. Raise BackupError if this fails, or if the checksum differs from
    LiteFS's.
    """
    chosen = plan(store)
    for _ in read_database(store, chosen, report):
        pass
    return chosen.end.last
