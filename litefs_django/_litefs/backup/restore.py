"""Restores a database from its backup. `litestream restore` does the same, from the same files."""

from __future__ import annotations

import logging
from bisect import bisect
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from litefs_django._litefs.backup.snapshot import page_checksum
from litefs_django._litefs.backup.store import MERGED, SNAPSHOTS, BackupError, BackupStore, DamagedBackup, StoredFile
from litefs_django._litefs.databases.page_checksums import EMPTY
from litefs_django._litefs.databases.transaction_files import Header, Page
from litefs_django._litefs.databases.wal import leave_wal_mode

logger = logging.getLogger(__name__)


class NotInBackup(BackupError):
    """The backup does not contain this moment. `nearest` is the Unix time of one that can be restored, if any."""

    def __init__(self, message: str, nearest: float | None = None) -> None:
        super().__init__(message)
        self.nearest = nearest


@dataclass(frozen=True, slots=True)
class Plan:
    """The files for a restore, in order. `end` is the header of the last one.

    `is_newest` is True if the backup has no later transaction.
    """

    files: Sequence[StoredFile]
    end: Header
    is_newest: bool


def plan(store: BackupStore, at: float | None = None, damaged: Mapping[str, str] | None = None) -> Plan:
    """Choose the files for the newest state, or for the one at a Unix time.

    `damaged` contains the paths of files that cannot be used, and the reasons. Raise BackupError.
    """
    damaged = damaged or {}
    time = None if at is None else round(at * 1000)
    snapshots = [file for file in store.files(SNAPSHOTS) if file.path not in damaged]
    snapshot, following = _choose_snapshot(store, snapshots, time)
    usable: list[StoredFile] = []
    later: list[StoredFile] = []
    for level in (0, *MERGED):
        # Transactions after the next snapshot are younger than it.
        files = store.files(level, snapshot.last, until=following.last if following else None)
        files = [file for file in files if file.path not in damaged]
        count = len(files) if time is None else bisect(files, time, key=lambda file: store.header(file).time)
        usable += files[:count]
        later += files[count:]
    chosen = [snapshot, *_chain(snapshot.last, usable)]
    end = store.header(chosen[-1])
    is_continued = any(file.first <= end.last + 1 <= file.last for file in later)
    newest = max((file.last for file in (*usable, *filter(None, [following]))), default=0)
    if newest > end.last and not is_continued and time != end.time:
        reason = next(iter(damaged.values()), f"{store.url} lacks transactions from about this time.")
        raise NotInBackup(reason, nearest=end.time / 1000)
    return Plan(chosen, end, is_newest=newest <= end.last and not later)


def _chain(last: int, files: Sequence[StoredFile]) -> Iterator[StoredFile]:
    """Yield as few files as possible that continue a database after the TXID `last`."""
    best = last
    candidate: StoredFile | None = None
    for file in sorted(files):
        if file.first > last + 1 and candidate is not None:
            yield candidate
            last, candidate = best, None
        if file.first > last + 1:
            return
        if file.last > best:
            best, candidate = file.last, file
    if candidate is not None:
        yield candidate


def _choose_snapshot(
    store: BackupStore, snapshots: Sequence[StoredFile], time: int | None
) -> tuple[StoredFile, StoredFile | None]:
    """Return the last snapshot from before this time, and the one after it."""
    if not snapshots:
        raise NotInBackup(f"{store.url} contains no complete backup.")
    following = None
    for snapshot in reversed(snapshots):
        if time is None or store.header(snapshot).time <= time:
            return snapshot, following
        following = snapshot
    raise NotInBackup(f"The backup in {store.url} begins later.", nearest=store.header(snapshots[0]).time / 1000)


def restore(store: BackupStore, plan: Plan, target: Path, report: Callable[[int, int], None]) -> None:
    """Write the database into the file `target`. `report` receives the bytes done and their total.

    Raise BackupError or OSError, and DamagedBackup if the result is not the database that was stored.
    """
    page_size = plan.end.page_size
    with target.open("r+b") as database:
        database.truncate(0)
        for number, page in read_database(store, plan, report):
            database.seek((number - 1) * page_size)
            database.write(page)
        database.truncate(plan.end.size * page_size)
    if plan.end.size:
        leave_wal_mode(target)


def restore_at(store: BackupStore, at: float | None, target: Path, report: Callable[[int, int], None]) -> Plan:
    """Do the same as `plan` and `restore`, but replace damaged files by others that contain the same transactions."""
    damaged: dict[str, str] = {}
    while True:
        try:
            chosen = plan(store, at, damaged)
            restore(store, chosen, target, report)
            return chosen
        except DamagedBackup as error:
            if error.path is None or error.path in damaged:
                raise
            logger.warning("%s", error)
            damaged[error.path] = str(error)


def read_database(store: BackupStore, plan: Plan, report: Callable[[int, int], None]) -> Iterator[Page]:
    """Yield each page of the database once, in any order. Raise BackupError, at the latest after the last page."""
    if not plan.end.after:
        raise BackupError(f"{plan.files[-1]} was not written by litefs-django. Restore it with `litestream restore`.")
    total, done = sum(file.size for file in plan.files), 0

    def on_read(size: int) -> None:
        nonlocal done
        done += size
        report(done - 1, total)  # the caller's work is not done yet

    checksum, size = EMPTY, plan.end.size
    is_known = bytearray(size + 1)
    for file in reversed(plan.files):
        header, pages = store.open(file, on_read=on_read)
        for number, page in pages:
            if number <= size and not is_known[number]:
                is_known[number] = True
                checksum ^= page_checksum(number, page)
                yield number, page
        # A database that shrinks loses its last pages, also if it grows again.
        size = min(size, header.size)
    if checksum != plan.end.after:
        raise DamagedBackup(f"{store.url}: the restored database differs from the one that was stored.")


def prove(store: BackupStore, report: Callable[[int, int], None] = lambda done, total: None) -> int:
    """Restore the newest state without writing it anywhere, and return its TXID.

    `report` receives the bytes done and their total. Raise BackupError if this fails, or if the checksum differs from
    LiteFS's.
    """
    chosen = plan(store)
    for _ in read_database(store, chosen, report):
        pass
    return chosen.end.last
