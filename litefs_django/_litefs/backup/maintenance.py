"""Snapshots, merges, deletion and tests of one database's backup. Transactions never wait for them."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from litefs_django._litefs.backup.batches import local_checksum, stored_header, time_of
from litefs_django._litefs.backup.catalog import Catalog, is_late
from litefs_django._litefs.backup.database_backup import DatabaseBackup
from litefs_django._litefs.backup.errors import BackupError, Conflict, DamagedBackup, LateFile, NotInBackup
from litefs_django._litefs.backup.litestream_format import MAX_SKEW, SECOND, StoredHeader, max_size
from litefs_django._litefs.backup.merging import Merger
from litefs_django._litefs.backup.records import write_start
from litefs_django._litefs.backup.restore import prove
from litefs_django._litefs.backup.retention import delete_expired, delete_shortcuts
from litefs_django._litefs.backup.snapshot import TakeSnapshot
from litefs_django._litefs.backup.status_file import NOT_DELETED
from litefs_django._litefs.backup.store import SNAPSHOTS, StoredFile, in_parallel
from litefs_django._litefs.backup.takeover import LATE_UPLOADS
from litefs_django._litefs.databases.transaction_files import LtxFiles
from litefs_django._litefs.errors import LiteFSError

logger = logging.getLogger("litefs_django.backup")

_HOUR = 3600.0
_DAY = 86400.0
_UPLOAD_ATTEMPTS = 3  # with one copy of the database
_FIRST_PAUSE = 2.0  # seconds until a failed task runs again
_SECOND_PROOF = 40.0  # seconds until a failed test restore runs again: after the next merge


@dataclass(slots=True)
class _Task:
    """Runs every `interval` seconds. After an error, the pauses grow up to `max_pause`."""

    run: Callable[[], None]
    interval: float
    max_pause: float = 30.0
    due: float = -math.inf
    pause: float = 0.0
    error: str = ""


class Maintenance:
    """The periodic tasks of one owner. `keep` is BACKUP_KEEP in seconds; with infinity, nothing is deleted."""

    def __init__(self, backup: DatabaseBackup, keep: float, take_snapshot: TakeSnapshot) -> None:
        self._backup = backup
        self._owner = backup.owner
        self._store = backup.owner.store
        self._keep = keep
        self._take_snapshot = take_snapshot
        self._began = time.monotonic()
        self._first_floor = backup.reader.floor
        self._snapshot: StoredFile | None = None
        self._snapshot_at: float | None = None  # Unix time
        self._has_new_snapshot = False
        self._proof_error = ""
        self._next_proof = -math.inf
        self._checked: set[StoredFile] | None = set()  # None when no late file can arrive any more
        merger = Merger(backup)
        self._tasks = [
            _Task(backup.checksums.prepare, 0.0),
            _Task(self._move_late_files, 10.0),
            _Task(self._store_snapshot_if_due, 0.0, max_pause=60.0),
            _Task(partial(merger.merge, 1), 30.0),
            _Task(partial(merger.merge, 2), 300.0),
            _Task(partial(merger.merge, 3), _HOUR),
            _Task(self._check_snapshot, 30.0),
            _Task(self._check_chain, 300.0),
            _Task(self._prove_if_due, 0.0, max_pause=600.0),
            _Task(self._delete, 0.0, max_pause=600.0),
        ]

    @property
    def error(self) -> str:
        """The reason why a task has failed the last time, or ""."""
        return next((task.error for task in self._tasks if task.error), self._proof_error)

    def run(self) -> None:
        """Run the tasks that are due. Call this every second, in a thread of its own. Raise Conflict."""
        for task in self._tasks:
            self._owner.raise_if_stopped()
            began = time.monotonic()
            if began < task.due:
                continue
            try:
                task.run()
            except Conflict:
                raise
            except BaseException as error:  # even a bug, or a panic of obstore, must not end the other tasks
                if not isinstance(error, LiteFSError | OSError):
                    logger.exception("internal error")
                task.error = str(error) or repr(error)
                pause = 2 * task.pause if task.pause else _FIRST_PAUSE
                task.pause = min(pause, task.max_pause)
                task.due = time.monotonic() + task.pause
            else:
                task.error = ""
                task.pause = 0.0
                task.due = began + task.interval

    def _store_snapshot_if_due(self) -> None:
        backup = self._backup
        now = time.time()
        self._follow_clock()
        if self._snapshot_at is None:
            self._snapshot_at = self._last_snapshot_time()
        if not backup.needs_snapshot and abs(now - self._snapshot_at) < _DAY:
            return
        # If the bucket deletes files by their age, an unchanged database needs a new copy, too.
        if backup.needs_snapshot or backup.last_txid > backup.base or self._keep == math.inf:
            self._store_snapshot()
        self._snapshot_at = time.time()
        self._has_new_snapshot = True

    def _follow_clock(self) -> None:
        """If a clock was ahead, use the present time again, beginning with a snapshot.

        If that was another node's clock, this one may be behind instead, and gets an hour to be corrected.
        """
        reader = self._backup.reader
        mark = self._owner.mark
        now = int(time.time() * SECOND)
        if reader.floor <= now + MAX_SKEW:
            return
        was_own_clock = reader.floor > self._first_floor
        if not was_own_clock and time.monotonic() <= self._began + _HOUR:
            return
        if mark.start is not None and mark.start.since > now:
            start = mark.start._replace(since=now)
            self._owner.update(start=start)
            write_start(self._store, mark.history, start)
        reader.floor = 0
        self._backup.base = 0
        self._first_floor = 0

    def _last_snapshot_time(self) -> float:
        files = self._store.files(SNAPSHOTS, self._owner.mark.history)
        header = self._store.find_header(files[-1]) if files else None
        return header.time / SECOND if header else 0.0

    def _store_snapshot(self) -> None:
        floor = self._backup.reader.floor  # transactions that are stored during the copy are later than it
        with self._take_snapshot() as (taken, pages):
            header = stored_header(taken, time_of(taken, floor))
            last = self._backup.last
            if isinstance(last, StoredHeader) and last.last == header.last:
                header = replace(header, ends_second=last.ends_second and last.time // SECOND == header.time // SECOND)
            self._backup.record.prepare_upload(header.last)
            for attempt in range(1, _UPLOAD_ATTEMPTS + 1):
                try:
                    self._owner.check()
                    self._owner.write(SNAPSHOTS, header, pages, max_size(header.size, header.page_size))
                    break
                except BackupError as error:
                    if isinstance(error, Conflict) or attempt == _UPLOAD_ATTEMPTS:
                        raise
        self._backup.base = header.last

    def _move_late_files(self) -> None:
        """Move files that a former owner was still sending at the takeover to `lost`."""
        mark = self._owner.mark
        # The first owner of an empty backup has had no predecessor.
        takeovers = [takeover for takeover in mark.takeovers if takeover.term > 1 or takeover.after]
        if self._checked is None or not takeovers:
            return
        is_last_time = time.monotonic() > self._began + LATE_UPLOADS
        after = min(takeover.after for takeover in takeovers)
        for level in (0, SNAPSHOTS):
            files = self._store.files(level, mark.history, start=after + 1)
            files = [file for file in files if file.last > after and file not in self._checked]
            for file, header in zip(files, in_parallel(self._store.find_header, files), strict=True):
                if header is not None and is_late(header, mark.takeovers):
                    with suppress(DamagedBackup):
                        self._move(file, header)
                self._checked.add(file)
        if is_last_time:
            self._checked = None

    def _move(self, file: StoredFile, header: StoredHeader) -> None:
        mark = self._owner.mark
        self._owner.check()
        if local_checksum(LtxFiles(self._backup.ltx), file.last) != header.after:
            logger.warning("%s: moving %s to lost: the cluster does not have its transactions", self._store.url, file)
            replaced_at = min(takeover.at for takeover in mark.takeovers if takeover.term > header.term)
            self._store.copy_to_lost(file, replaced_at)
        self._store.remove(file)
        if file.level != 0:
            return
        # The late file may have replaced a file of this owner.
        others = self._store.files(0, mark.history, file.first, file.last)
        is_covered = any(other.first == file.first and other.path != file.path for other in others)
        if not is_covered and file.last <= self._backup.last_txid:
            self._backup.store_again(file.first, file.last, 0)

    def _check_snapshot(self) -> None:
        """Ask for a snapshot if the last one is gone: nothing that is stored now could be restored."""
        if self._backup.needs_snapshot:
            return
        if self._snapshot is None or self._snapshot.last != self._backup.base:
            files = self._store.files(SNAPSHOTS, self._owner.mark.history)
            self._snapshot = next((file for file in files if file.last == self._backup.base), None)
        if self._snapshot is None or self._store.find_header(self._snapshot) is None:
            logger.warning("%s: the last snapshot is missing or damaged. A new one follows.", self._store.url)
            self._backup.base = 0
            self._snapshot = None

    def _check_chain(self) -> None:
        """Ask for a snapshot if a file is gone that the last stored transaction needs."""
        last = self._backup.last_txid
        catalog = Catalog(self._store)
        history = replace(catalog.histories[-1], parent=None)
        chain = catalog.files(history, SNAPSHOTS)[-1:]
        if chain:
            chain += catalog.follow(history, chain[0].last).files
        is_broken = not chain or chain[-1].last < last
        if is_broken and not self._backup.needs_snapshot:
            logger.warning("%s lacks files that the newest state needs. A snapshot follows.", self._store.url)
            self._backup.base = 0

    def _prove_if_due(self) -> None:
        """Restore the newest state: each day, above 1 GB every day per GB, and at least once a week."""
        last = self._backup.last
        interval = _DAY * min(7.0, max(1.0, last.size * last.page_size / 1e9))
        is_due = abs(time.time() - (self._owner.mark.proved_at or 0.0)) >= interval
        if not is_due or self._backup.needs_snapshot or time.monotonic() < self._next_proof:
            return
        catalog = Catalog(self._store)
        try:
            txid = prove(catalog, lambda done, total: self._owner.raise_if_stopped())
        except (DamagedBackup, NotInBackup) as error:
            # The first time, the gap may be an upload that is still running, or one that the next merge fills.
            if self._proof_error or catalog.unusable or isinstance(error, DamagedBackup):
                self._backup.base = 0
            self._next_proof = time.monotonic() + (_HOUR if self._proof_error else _SECOND_PROOF)
            self._proof_error = f"The test restore failed: {error}"
            return
        if any(not isinstance(error, LateFile) for error in catalog.unusable.values()):
            self._backup.base = 0  # Litestream would read the damaged file
        self._proof_error = ""
        self._owner.update(proved_at=time.time(), proved=txid)

    def _delete(self) -> None:
        if not self._has_new_snapshot or self._backup.needs_snapshot or self._keep == math.inf:
            return
        self._owner.check()
        with suppress(BackupError):  # `delete_expired` reports it, once these files have expired
            delete_shortcuts(self._store)
        try:
            delete_expired(self._store, self._keep)
        except BackupError as error:
            raise BackupError(f"{NOT_DELETED} {error}") from error
        self._has_new_snapshot = False
