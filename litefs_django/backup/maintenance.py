"""Snapshots, merges, deletion and tests of one database's backup. Transactions never wait for them."""

import logging
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from litefs_django.backup.batches import stored_header, time_of
from litefs_django.backup.catalog import Catalog
from litefs_django.backup.database_backup import DatabaseBackup
from litefs_django.backup.directory import Directory
from litefs_django.backup.errors import BackupError, Conflict, DamagedBackup, LateFile, NotInBackup
from litefs_django.backup.litestream_format import MAX_SKEW, SECOND, StoredHeader, max_size
from litefs_django.backup.merging import Merger
from litefs_django.backup.records import delete_starts, write_start
from litefs_django.backup.restore import prove
from litefs_django.backup.snapshot import TakeSnapshot
from litefs_django.backup.status_file import NOT_DELETED
from litefs_django.backup.store import LOST, MERGED, SNAPSHOTS, BackupStore, StoredFile
from litefs_django.backup.takeover import LateFiles
from litefs_django.system.errors import LiteFSError

logger = logging.getLogger("litefs_django.backup")

_HOUR = 3600.0
_DAY = 86400.0
_UPLOAD_ATTEMPTS = 3  # with one copy of the database
_FIRST_PAUSE = 2.0  # seconds until a failed task runs again
_SECOND_PROOF = 40.0  # seconds until a failed test restore runs again: after the next merge
_SHORTCUTS = (2, 3)  # these levels only speed up the restore of the newest state
_MAX_DELETED = 2  # snapshots at once, so that a clock that is far ahead does not delete everything


@dataclass(slots=True)
class _Task:
    """Runs every `interval` seconds. After an error, the pauses grow up to `max_pause`."""

    run: Callable[[], None]
    interval: float
    max_pause: float = 30.0
    due: float = -math.inf  # time.monotonic()
    pause: float = 0.0
    error: str = ""  # of the last run


class Maintenance:
    """The periodic tasks of one owner. `keep` is BACKUP_KEEP in seconds; with infinity, nothing is deleted.

    Times that the backup stores, or that outlast this process, are Unix times. Pauses use time.monotonic().
    """

    def __init__(self, backup: DatabaseBackup, keep: float, take_snapshot: TakeSnapshot) -> None:
        self._backup = backup
        self._owner = backup.owner
        self._store = backup.owner.store
        self._keep = keep
        self._take_snapshot = take_snapshot
        self._began = time.monotonic()
        self._first_floor = backup.reader.floor  # the time of the last transaction that former owners have stored
        self._base_file: StoredFile | None = None  # the snapshot `backup.base`, which saves a listing
        self._snapshot_at: float | None = None  # Unix time; None until it is read from the storage
        self._is_deletion_due = False  # True from each daily or requested snapshot until the old files are deleted
        self._test_restore = _TestRestore(backup)
        self.copying_since: float | None = None  # Unix time, while the first snapshot of a new backup is being stored
        merger = Merger(backup)
        # The tasks run in this order. One with the interval 0 decides itself whether it is due.
        self._tasks = [
            _Task(backup.checksums.prepare, interval=0.0),
            _Task(LateFiles(backup).move_all, interval=10.0),
            _Task(self._store_snapshot_if_due, interval=0.0, max_pause=60.0),
            _Task(partial(merger.merge, 1), interval=30.0),
            _Task(partial(merger.merge, 2), interval=300.0),
            _Task(partial(merger.merge, 3), interval=_HOUR),
            _Task(self._check_snapshot, interval=30.0),
            _Task(self._check_chain, interval=300.0),
            _Task(self._test_restore.run_if_due, interval=0.0, max_pause=600.0),
            _Task(self._delete, interval=0.0, max_pause=600.0),
        ]
        if isinstance(self._store.storage, Directory):
            self._tasks.append(_Task(self._store.storage.delete_abandoned, interval=_HOUR))

    @property
    def error(self) -> str:
        """The reason why a task has failed the last time, or ""."""
        return next((task.error for task in self._tasks if task.error), self._test_restore.error)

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
            files = self._store.files(SNAPSHOTS, self._owner.manifest.history)
            header = self._store.find_header(files[-1]) if files else None
            self._snapshot_at = header.time / SECOND if header else 0.0
        if not backup.needs_snapshot and abs(now - self._snapshot_at) < _DAY:
            return
        # If the bucket deletes files by their age, an unchanged database needs a new copy, too.
        if backup.needs_snapshot or backup.last_txid > backup.base or self._keep == math.inf:
            # A backup that has passed a test is not new. If it needs a snapshot, it has a gap.
            self.copying_since = None if self._owner.manifest.proved_at else now
            try:
                self._store_snapshot()
            finally:
                self.copying_since = None
        self._snapshot_at = time.time()
        self._is_deletion_due = True

    def _follow_clock(self) -> None:
        """If a clock was ahead, use the present time again, beginning with a snapshot.

        If that was another node's clock, this one may be behind instead, and gets an hour to be corrected.
        """
        reader = self._backup.reader
        manifest = self._owner.manifest
        now = int(time.time() * SECOND)
        if reader.floor <= now + MAX_SKEW:
            return
        was_own_clock = reader.floor > self._first_floor
        if not was_own_clock and time.monotonic() <= self._began + _HOUR:
            return
        if manifest.start is not None and manifest.start.since > now:
            start = manifest.start._replace(since=now)
            self._owner.update(start=start)
            write_start(self._store, manifest.history, start)
        reader.floor = 0  # the next transactions get their real times again
        self._backup.request_snapshot()
        self._first_floor = 0

    def _store_snapshot(self) -> None:
        floor = self._backup.reader.floor  # transactions that are stored during the copy are later than it
        with self._take_snapshot() as (taken, pages):
            header = stored_header(taken, time_of(taken, floor))
            last = self._backup.last
            # If level 0 ends with the same transaction, the snapshot proves the same moments (DESIGN.md, rule 1).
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

    def _check_snapshot(self) -> None:
        """Ask for a snapshot if the last one is gone: nothing that is stored now could be restored."""
        if self._backup.needs_snapshot:
            return
        if self._base_file is None or self._base_file.last != self._backup.base:
            files = self._store.files(SNAPSHOTS, self._owner.manifest.history)
            self._base_file = next((file for file in files if file.last == self._backup.base), None)
        if self._base_file is None or self._store.find_header(self._base_file) is None:
            logger.warning("%s: the last snapshot is missing or damaged. A new one follows.", self._store.url)
            self._backup.request_snapshot()
            self._base_file = None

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
            self._backup.request_snapshot()

    def _delete(self) -> None:
        if not self._is_deletion_due or self._backup.needs_snapshot or self._keep == math.inf:
            return
        self._owner.check()
        with suppress(BackupError):  # `delete_expired` reports it, once these files have expired
            _delete_shortcuts(self._store)
        try:
            delete_expired(self._store, self._keep)
        except BackupError as error:
            raise BackupError(f"{NOT_DELETED} {error}") from error
        self._is_deletion_due = False


class _TestRestore:
    """Restores the newest state: each day, above 1 GB every day per GB, and at least once a week.

    `error` stays until a test succeeds, also while the next one is not due.
    """

    def __init__(self, backup: DatabaseBackup) -> None:
        self.error = ""
        self._backup = backup
        self._owner = backup.owner
        self._not_before = -math.inf  # time.monotonic() of the next attempt after a failure

    def run_if_due(self) -> None:
        if not self._is_due() or self._backup.needs_snapshot:
            return
        catalog = Catalog(self._owner.store)
        try:
            txid = prove(catalog, lambda done, total: self._owner.raise_if_stopped())
        except (DamagedBackup, NotInBackup) as error:
            has_failed_before = bool(self.error)
            # The first time, the gap may be an upload that is still running, or one that the next merge fills.
            if has_failed_before or catalog.unusable or isinstance(error, DamagedBackup):
                self._backup.request_snapshot()
            self._not_before = time.monotonic() + (_HOUR if has_failed_before else _SECOND_PROOF)
            self.error = f"The test restore failed: {error}"
            return
        if any(not isinstance(error, LateFile) for error in catalog.unusable.values()):
            self._backup.request_snapshot()  # Litestream would read the damaged file
        self.error = ""
        self._owner.update(proved_at=time.time(), proved=txid)

    def _is_due(self) -> bool:
        last = self._backup.last
        gigabytes = last.size * last.page_size / 1e9
        days = min(7.0, max(1.0, gigabytes))
        # The last test seems to be in the future after a clock was set back.
        age = abs(time.time() - (self._owner.manifest.proved_at or 0.0))
        return age >= days * _DAY and time.monotonic() >= self._not_before


def _delete_shortcuts(store: BackupStore) -> None:
    """Delete the files of the highest levels that are older than the last snapshot. Raise BackupError."""
    for snapshot in store.files(SNAPSHOTS)[-1:]:
        for level in _SHORTCUTS:
            store.delete(file for file in store.files(level) if _position(file) <= _position(snapshot))


def delete_expired(store: BackupStore, keep: float) -> None:
    """Delete what is older than `keep` seconds. Raise BackupError.

    Snapshots go first, so that an interruption leaves no moment that needs a deleted file.
    """
    catalog = Catalog(store)
    limit = time.time() - keep
    old = catalog.avoiding_damage(partial(_snapshots_until, catalog, limit * SECOND))
    if not old:
        return
    # The last snapshot before the limit stays, because the moments after it need it.
    oldest = old[min(len(old) - 1, _MAX_DELETED)]
    store.delete(file for file in catalog.all_snapshots if _position(file) < _position(oldest))
    for history in catalog.histories:
        if history.number > oldest.history:
            break
        for level in (0, *MERGED):
            files = store.files(level, history.number, end=oldest.last if history.number == oldest.history else None)
            store.delete(file for file in files if _position(file) <= _position(oldest))
    delete_starts(store, before=oldest.history)
    for name in store.storage.directories(LOST):
        if name.isdecimal() and int(name) < min(limit, catalog.header(oldest).time / SECOND):
            store.storage.delete([path for path, _, _ in store.storage.files(f"{LOST}/{name}")])


def _snapshots_until(catalog: Catalog, until: float) -> list[StoredFile]:
    usable = [file for file in catalog.all_snapshots if file not in catalog.unusable]
    return [file for file in usable if catalog.header(file).time <= until]


def _position(file: StoredFile) -> tuple[int, int]:
    return file.history, file.last
