"""Restores a database from its backup. `litestream restore` does the same, from the same files."""

import logging
import math
import os
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from functools import partial
from itertools import islice
from pathlib import Path

from litefs_django.backup.catalog import Catalog
from litefs_django.backup.errors import BackupError, DamagedBackup, NotInBackup
from litefs_django.backup.litestream_format import SECOND
from litefs_django.backup.plan import Plan, plan
from litefs_django.backup.records import SILENCE
from litefs_django.backup.snapshot import page_checksum
from litefs_django.backup.store import BackupStore, StoredFile
from litefs_django.litefs.page_checksums import EMPTY
from litefs_django.litefs.transaction_files import Page
from litefs_django.litefs.wal import leave_wal_mode
from litefs_django.system.threads import run_in_thread

logger = logging.getLogger("litefs_django.backup")

RETRY_TIMEOUT = 300.0  # seconds for which a restore repeats a request that fails
_UPLOAD_TIME = 0.5  # seconds, with a storage that works normally

# A restore downloads several parts at once. The test restore has to stay within the memory of the backup process.
_PART_SIZE = 8 << 20
_TEST_PART_SIZE = 2 << 20
_PARTS_AHEAD = 3
_MAX_DOWNLOADS = 16  # of smaller files
_REPORT_INTERVAL = 0.5  # seconds, while a download hangs

# Receives the bytes done and their total. It can raise an exception to end the restore.
Report = Callable[[int, int], None]


def restore(
    store: BackupStore,
    target: Path,
    at: float | None = None,
    history: str | None = None,
    report: Report = lambda done, total: None,
) -> Plan:
    """Write the database into the file `target`, as it was at a Unix time, or the newest state.

    Other files replace damaged ones. If the primary is running, wait until it has stored or confirmed the moment.
    Raise BackupError or OSError.
    """
    unusable: dict[StoredFile, DamagedBackup] = {}
    deadline = None
    if at is None and history is None and _may_follow(Catalog(store), at):
        time.sleep(1 - time.time() % 1 + _UPLOAD_TIME)  # the primary stores this second when it has ended
    while True:
        catalog = Catalog(store, unusable)
        try:
            return catalog.avoiding_damage(partial(_restore, catalog, target, at, history, report))
        except NotInBackup:
            has_timed_out = deadline is not None and time.monotonic() > deadline
            if history is not None or not _may_follow(catalog, at) or has_timed_out:
                raise
        if deadline is None:
            logger.warning("Waiting up to %g s for the primary to store or confirm this moment.", SILENCE)
            deadline = time.monotonic() + SILENCE
        report(0, 0)  # lets the caller end the wait
        time.sleep(1)


def _may_follow(catalog: Catalog, at: float | None) -> bool:
    """Return True if the owner is running, and has not confirmed this time yet."""
    manifest = catalog.manifest
    if manifest is None or manifest.written_at is None or time.time() > manifest.written_at + SILENCE:
        return False
    return at is None or manifest.end is None or round(at * SECOND) > manifest.end.until


def _restore(catalog: Catalog, target: Path, at: float | None, history: str | None, report: Report) -> Plan:
    chosen = plan(catalog, at, history)
    page_size = chosen.end.page_size
    with target.open("r+b", buffering=0) as database:
        database.truncate(0)
        for number, page in read_database(catalog, chosen, report):
            offset = (number - 1) * page_size
            while page:  # a full disk accepts a part, and then raises
                written = os.pwrite(database.fileno(), page, offset)
                page = page[written:]
                offset += written
        database.truncate(chosen.end.size * page_size)
    if chosen.end.size:
        leave_wal_mode(target)
    return chosen


def read_database(catalog: Catalog, plan: Plan, report: Report, part_size: int = _PART_SIZE) -> Iterator[Page]:
    """Yield each page of the database once, in any order. Raise BackupError, at the latest after the last page."""
    store = catalog.store
    files = plan.files[::-1]  # newest first, so the first version of a page is the right one
    if not plan.end.after:
        raise BackupError(f"{files[0]} was not written by litefs-django. Restore it with `litestream restore`.")
    parts = _download(store, files, report, part_size)
    checksum = EMPTY
    size = plan.end.size
    is_known = bytearray(size + 1)
    for file in files:
        catalog.watch(file)
        # `parts` has all files, one after the other.
        part_count = math.ceil(file.size / part_size)
        header, pages = store.open(file, islice(parts, part_count))
        catalog.checked(file, header)
        for number, page in pages:
            if 0 < number <= size and not is_known[number]:
                is_known[number] = True
                checksum ^= page_checksum(number, page)
                yield number, page
        # A database that shrinks loses its last pages, also if it grows again.
        size = min(size, header.size)
    if checksum != plan.end.after:
        raise DamagedBackup(f"{store.url}: the restored database differs from the one that was stored.")


def _download(store: BackupStore, files: Sequence[StoredFile], report: Report, part_size: int) -> Iterator[bytes]:
    """Yield the content of the files, in parts of this size."""
    total = sum(file.size for file in files)
    done = 0
    requested = 0
    parts = deque(
        (file.path, start, min(file.size, start + part_size))
        for file in files
        for start in range(0, file.size, part_size)
    )
    running = deque[Future[bytes]]()
    while parts or running:
        while parts and len(running) < _MAX_DOWNLOADS:
            if running and requested - done >= _PARTS_AHEAD * part_size:
                break
            path, start, end = parts.popleft()
            running.append(run_in_thread(partial(store.storage.read, path, start, end)))
            requested += end - start
        report(done, total)
        while not wait([running[0]], _REPORT_INTERVAL).done:
            report(done, total)
        done += len(running[0].result())
        yield running.popleft().result()


def prove(catalog: Catalog, report: Report = lambda done, total: None) -> int:
    """Restore the newest state without writing it anywhere, and return its TXID. Raise BackupError."""

    def read() -> int:
        chosen = plan(catalog)
        for _ in read_database(catalog, chosen, report, _TEST_PART_SIZE):
            pass
        return chosen.end.last

    return catalog.avoiding_damage(read)
