"""Keeps the backup of one database up to date, from the node that is the primary.

The backup contains one history. A new primary first looks for the last stored transaction that it has, too, and
continues after it. Stored transactions that the cluster has lost are set aside.

Two nodes can consider themselves the primary for a moment. So each replaces the owner's mark before it begins, and only
one of them succeeds (store.py, `replace_mark`). The former owner checks the mark before it ends a large upload, and
cannot replace a small file. The new owner sets aside files that still arrive (`_set_aside_late`).

One thread calls `store_new`, another one `maintain`, so that transactions never wait for a snapshot.
"""

from __future__ import annotations

import json
import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass, replace
from itertools import islice, pairwise
from pathlib import Path

from litefs_django._litefs.backup.checksum_watch import ChecksumWatch
from litefs_django._litefs.backup.litestream_format import merge
from litefs_django._litefs.backup.store import (
    IS_MOUNTED,
    MAX_TRANSACTIONS,
    MERGED,
    SNAPSHOTS,
    BackupError,
    BackupStore,
    Conflict,
    OwnerMark,
    StoredFile,
)
from litefs_django._litefs.databases.transaction_files import (
    Header,
    LtxFiles,
    Page,
    file_name,
    read_header,
    read_pages,
)
from litefs_django._litefs.system.json_fields import known_fields
from litefs_django._litefs.system.paths import exists

logger = logging.getLogger(__name__)

# Litestream's levels: seconds after which the files of the level below are merged.
_INTERVALS = {1: 30.0, 2: 300.0, 3: 3600.0}
_DAY = 86400.0

# A file of level 0 contains up to this many bytes of pages, or a single larger transaction.
_MAX_SIZE = 3 << 20
# Milliseconds. Only the end of a file can be restored, so no file continues in the next second.
_SECOND = 1000
# Files that are merged at once, and the memory for reading them.
_MERGED_AT_ONCE = 100
_MERGE_MEMORY = 8 << 20

_MAX_LOST = 3600.0  # seconds of transactions that a failover can lose
_MAX_AHEAD = 60.0  # seconds that another node's clock may be ahead
_UPLOAD_TIME = 900.0  # seconds after which no file of the former owner arrives
_OWNER_INTERVAL = 10.0  # seconds between two looks at the mark during an upload

_OWNER = "litefs_django.json"
_VERSION = 1

Snapshot = tuple[Header, Iterator[Page]]


@dataclass(frozen=True, slots=True)
class BackupOwner:
    """The node that writes the backup, and the last proof that it can be restored (Unix time and TXID).

    `token` differs for each process, because object storage compares contents.
    """

    node: str
    cluster: str | None
    token: str
    proved_at: float | None = None
    proved: int | None = None

    def encode(self) -> bytes:
        return json.dumps({"version": _VERSION, **asdict(self)}).encode()

    @classmethod
    def decode(cls, content: bytes, url: str) -> BackupOwner:
        """Raise BackupError."""
        try:
            values = json.loads(content)
            if values.pop("version") == _VERSION:
                return cls(**known_fields(cls, values))
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise BackupError(f'{_OWNER} in {url} is damaged. Set LITEFS["BACKUP"] to a new URL.') from error
        raise BackupError(f"{url} was written by a newer release of litefs-django. Upgrade this node.")


def read_owner(store: BackupStore) -> BackupOwner | None:
    """Return the node that writes this backup; None if there is none. Raise BackupError."""
    mark = store.mark(_OWNER)
    return None if mark is None else BackupOwner.decode(mark.content, store.url)


@dataclass(frozen=True, slots=True, kw_only=True)
class _History:
    """A backup, compared with a node. `transactions` are the files of level 0 after the TXID `base`.

    `shared` is the last transaction in both. `lost` are the files after `end`, which the node does not have. `newest`
    is the node's last transaction.
    """

    snapshots: Sequence[StoredFile]
    transactions: Sequence[StoredFile]
    lost: Sequence[StoredFile]
    base: int
    end: int
    shared: Header | None
    newest: Header | None

    @property
    def is_complete(self) -> bool:
        """True if the transactions continue the last snapshot without a gap."""
        last = self.snapshots[-1].last if self.snapshots else 0
        for file in self.transactions:
            if file.first > last + 1:
                return False
            last = max(last, file.last)
        return bool(self.snapshots)


class DatabaseBackup:
    """The backup of one database, as its owner writes it. `ltx` is LiteFS's directory with its transactions.

    Call `take_over` first, and once: after a Conflict or a change of the primary, use a new object. All methods raise
    BackupError if the storage fails, and OSError if LiteFS's files cannot be read.
    """

    def __init__(
        self,
        store: BackupStore,
        ltx: Path,
        owner: BackupOwner,
        keep: float,
        take_snapshot: Callable[[], AbstractContextManager[Snapshot]],
    ) -> None:
        self.owner = owner
        self.last: Header | None = None  # the last stored transactions
        self.needs_snapshot = True  # the last stored transactions cannot be restored yet
        self._store = store
        self._ltx = ltx
        self._chain = ChecksumWatch(ltx)
        self._skipped = 0  # the last TXID that was left out, because only a snapshot can contain it
        self._keep = keep
        self._take_snapshot = take_snapshot
        self._mark: OwnerMark | None = None
        self._mark_lock = threading.Lock()
        self._unmerged: dict[int, list[tuple[StoredFile, Header | None]]] = {}  # by level
        self._written: set[tuple[int, int]] = set()  # TXIDs of the files of level 0, for `_UPLOAD_TIME`
        self._taken_over_at = 0.0
        self._taken_over_after = 0
        self._merged_at = dict.fromkeys(_INTERVALS, -math.inf)
        self._snapshot_time = 0.0
        self._snapshot_last = 0  # TXID
        self._time = 0  # of the last stored transaction, in ms

    def take_over(self) -> None:
        """Become the owner, and continue the history in the backup."""
        known = self._find_owner()
        self._find_history()  # may raise BackupError: a copy of the machine must not replace the real owner
        self._replace_mark(known)
        history = self._find_history()
        if history.lost:
            self._set_aside_lost(history)
        self._find_unmerged(history)
        ends = [self._store.header(each[-1]) for each in (history.snapshots, history.transactions) if each]
        if history.snapshots:
            self._snapshot_last, self._snapshot_time = ends[0].last, ends[0].time / 1000
        self._time = max((header.time for header in ends), default=0)
        self.needs_snapshot = history.shared is None or not history.is_complete
        self.last = history.shared or history.newest
        self._taken_over_at, self._taken_over_after = time.monotonic(), history.end

    def _find_owner(self) -> OwnerMark | None:
        """Return the mark of the former owner. Raise BackupError if this node must not continue its backup."""
        known = self._store.mark(_OWNER)
        if known is not None:
            before = BackupOwner.decode(known.content, self._store.url)
            if None not in (before.cluster, self.owner.cluster) and before.cluster != self.owner.cluster:
                raise BackupError(
                    f"{self._store.url} contains the backup of another cluster. It can be restored from there, but not "
                    'continued. Set LITEFS["BACKUP"] to a new URL.'
                )
            self.owner = replace(self.owner, proved_at=before.proved_at, proved=before.proved)
        elif self._store.files(SNAPSHOTS) or self._store.files(0):
            raise BackupError(
                f'{self._store.url} contains the backup of another program. Set LITEFS["BACKUP"] to a new URL.'
            )
        return known

    def _find_history(self) -> _History:
        """Compare the backup with this node's transactions. Raise BackupError if this node lacks more than an hour."""
        local = LtxFiles(self._ltx)
        snapshots = self._store.files(SNAPSHOTS)
        base = max((file.last for file in snapshots if file.last < local.last), default=0)
        transactions = self._store.files(0, after=base)
        files = sorted([*snapshots, *transactions], key=lambda file: file.last)
        shared = self._find_shared(files, local)
        # If none is shared, LiteFS has deleted the last stored transaction. A snapshot then follows.
        end = shared.last if shared else max((file.last for file in files if file.last < local.last), default=0)
        lost = [file for file in files if file.last > end]
        if lost:
            first, last = (self._store.header(file).time / 1000 for file in (lost[0], lost[-1]))
            if last - first > _MAX_LOST:
                raise BackupError(
                    f"{self._store.url} contains {(last - first) / 3600:.0f} hours of transactions that this "
                    'database lacks. Set LITEFS["BACKUP"] to a new URL. To continue with these transactions, also run '
                    "litefs_restore with the old URL, and import the result with litefs_import."
                )
        newest = local.ending(local.last)
        return _History(
            snapshots=[file for file in snapshots if file.last <= end],
            transactions=[file for file in transactions if file.last <= end],
            lost=lost,
            base=base,
            end=end,
            shared=shared,
            newest=read_header(newest) if newest else None,
        )

    def _replace_mark(self, known: OwnerMark | None) -> None:
        with self._mark_lock:
            self._mark = self._store.replace_mark(_OWNER, self.owner.encode(), known)
            if self._mark is None:
                raise Conflict(f"Another node has taken over {self._store.url}.")

    def check_owner(self) -> None:
        """Raise Conflict if another node has taken over, and BackupError if the backup is gone."""
        with self._mark_lock:
            mark = self._store.mark(_OWNER)
            if mark is None:
                raise BackupError(f"{self._store.url} does not contain the backup any more. {IS_MOUNTED}")
            if mark != self._mark:
                raise Conflict(f"Another node has taken over {self._store.url}.")

    def _find_shared(self, files: Sequence[StoredFile], local: LtxFiles) -> Header | None:
        """Return the last stored transaction that this node has, too."""
        for file in reversed(files):
            ending, beginning = local.ending(file.last), local.beginning(file.last + 1)
            if ending is None and beginning is None:
                if local.last > file.last:
                    return None  # LiteFS has deleted these transactions
                continue
            header = self._store.header(file)
            if (ending is not None and read_header(ending).after == header.after) or (
                beginning is not None and read_header(beginning).before == header.after
            ):
                return header
        return None

    def _set_aside_lost(self, history: _History) -> None:
        """Set aside all files with transactions that the cluster does not have."""
        logger.warning("%s: setting aside transactions that the cluster has lost", self._store.url)
        # Level 0 comes last: if this is interrupted, the next owner still finds the lost transactions.
        for level in (SNAPSHOTS, *MERGED):
            self._store.set_aside(file for file in self._store.files(level) if file.last > history.end)
        self._store.set_aside(reversed([file for file in history.lost if file.level == 0]))

    def _find_unmerged(self, history: _History) -> None:
        """Find the files of each level that the level above does not contain yet."""
        below = history.transactions
        for level in MERGED:
            files = self._store.files(level, after=history.base)
            merged = files[-1].last if files else history.base
            self._unmerged[level - 1] = [(file, None) for file in below if file.last > merged]
            below = files

    def store_new(self, current: int | None = None) -> bool:
        """Store the next transactions as one file. Return False if there are more.

        Transactions of the Unix second `current` are left out, because more of them may follow.
        """
        is_complete, header, pages = self._next_batch(current)
        if header is not None:
            self._written.add((header.first, header.last))
            file = self._store.write(0, header, pages)
            self.last, self._time = header, header.time
            self._unmerged[0].append((file, header))
        elif self.last is not None and not self._is_shared(self.last):
            raise Conflict(f"LiteFS has deleted or replaced transactions before they were stored in {self._store.url}.")
        return is_complete

    def _is_shared(self, header: Header) -> bool:
        file = LtxFiles(self._ltx).ending(header.last)
        return file is not None and read_header(file).after == header.after

    def _next_batch(self, current: int | None) -> tuple[bool, Header | None, Iterable[Page]]:
        """Return the next transactions as one, and False if there are more."""
        last, first, pages = self.last, None, dict[int, bytes]()
        is_complete = True
        while last is not None and (file := self._following(last)) is not None:
            header = read_header(file)
            if header.before != last.after or header.time // _SECOND == current:
                break
            # Another page size means a new database with the same name.
            if header.page_size != last.page_size or self._is_broken(header):
                self._skipped = header.last
            is_skipped = header.last == self._skipped
            if first and (
                is_skipped
                or header.time // _SECOND != first.time // _SECOND
                or header.last - first.first >= MAX_TRANSACTIONS
            ):
                is_complete = False
                break
            if is_skipped:
                self.last, self.needs_snapshot = header, True
                return False, None, ()
            limit = _MAX_SIZE // header.page_size
            changed = dict(islice(read_pages(file), limit + 1))
            if first is None and len(changed) > limit:
                return False, replace(header, time=self._time_of(header)), read_pages(file)
            if len(changed) > limit or len(pages) + len(changed) > 2 * limit:
                is_complete = False
                break
            if header.size < last.size:  # the last pages are lost, also if the database grows again
                pages = {number: page for number, page in pages.items() if number <= header.size}
            pages |= changed
            first, last = first or header, header
        if first is None or last is None:
            return is_complete, None, ()
        header = replace(last, first=first.first, before=first.before, time=self._time_of(last))
        return is_complete, header, sorted(pages.items())

    def _is_broken(self, header: Header) -> bool:
        is_broken = self._chain.is_broken(header.last)
        if is_broken:
            logger.warning(
                "%s: transaction %x does not match LiteFS's checksum, storing a snapshot instead",
                self._store.url,
                header.last,
            )
        return is_broken

    def _time_of(self, header: Header) -> int:
        """Return the time of the last commit. It never goes back, also if the clocks of two nodes differ."""
        return max(self._time, min(header.time, int(time.time() * 1000)))

    def _following(self, header: Header) -> Path | None:
        """Return the file with the next transaction. A busy node has too many files to list them each second."""
        file = self._ltx / file_name(header.last + 1)
        return file if exists(file) else None

    def maintain(self) -> None:
        """Store a snapshot each day, merge files, and delete old ones. Call this every few seconds."""
        if self.last is None:
            return
        self._chain.prepare()
        now = time.monotonic()
        if now > self._taken_over_at + _INTERVALS[3] and self._time > (time.time() + _MAX_AHEAD) * 1000:
            # The clock was ahead. After an hour, use the present time again, beginning with a snapshot.
            self._time, self.needs_snapshot = 0, True
        due = [level for level, interval in _INTERVALS.items() if now >= self._merged_at[level] + interval]
        if due:
            self._set_aside_late()
        for level in due:
            self._merge(level)
            self._merged_at[level] = now
        if self.needs_snapshot or abs(time.time() - self._snapshot_time) >= _DAY:
            if self.needs_snapshot or self.last.last != self._snapshot_last:
                self._store_snapshot()
            self._snapshot_time = time.time()
            self._delete_old()

    def _store_snapshot(self) -> None:
        with self._take_snapshot() as (header, pages):
            header = replace(header, time=self._time_of(header))
            self._store.write(SNAPSHOTS, header, self._guarded(pages))
        self._snapshot_last, self.needs_snapshot = header.last, header.last < self._skipped

    def _guarded(self, pages: Iterator[Page]) -> Iterator[Page]:
        """Yield the pages. Raise Conflict if another node takes over before the last one: uploads can take hours."""
        checked_at = time.monotonic()
        for page in pages:
            yield page
            if time.monotonic() > checked_at + _OWNER_INTERVAL:
                self.check_owner()
                checked_at = time.monotonic()
        self.check_owner()

    def _set_aside_late(self) -> None:
        """Set aside files that the former owner was still sending when this one took over."""
        if time.monotonic() > self._taken_over_at + _UPLOAD_TIME:
            self._written.clear()
            return
        found = self._store.files(0, after=self._taken_over_after)
        if late := [file for file in found if (file.first, file.last) not in self._written]:
            self.check_owner()  # otherwise, they may be those of the next owner
            self._store.set_aside(late)

    def _merge(self, level: int) -> None:
        """Merge the files of the level below that are not in this level yet."""
        below = self._unmerged[level - 1]
        for files in _consecutive([(file, header or self._store.header(file)) for file, header in below[:]]):
            (_, first), (_, last) = files[0], files[-1]
            part = max(1 << 18, _MERGE_MEMORY // len(files))
            pages = merge([self._store.open(file, part) for file, _ in files])
            header = replace(last, first=first.first, before=first.before)
            merged = self._store.write(level, header, self._guarded(pages))
            if level in self._unmerged:
                self._unmerged[level].append((merged, header))
            del below[: len(files)]

    def record_proof(self, txid: int) -> None:
        """Record that the backup has been restored as a test, with this last transaction."""
        self.owner = replace(self.owner, proved_at=time.time(), proved=txid)
        self._replace_mark(self._mark)

    def _delete_old(self) -> None:
        """Delete files that are not needed to restore a moment of the last `keep` seconds.

        Snapshots go first: without one, a restore to an older moment fails, instead of ending too early.
        """
        limit = (time.time() - self._keep) * 1000
        snapshots = self._store.files(SNAPSHOTS)
        old = [file for file in snapshots if self._store.header(file).time <= limit]
        # Not more than two a day, so that a clock that is far ahead does not delete everything.
        old = old[:3]
        if not old:
            return
        self._store.delete(old[:-1])
        for level in (0, *MERGED):
            files = self._store.each_file(level, until=old[-1].last)
            self._store.delete([file for file in files if file.last <= old[-1].last])
        self._store.delete_set_aside(time.time() - self._keep)


def _consecutive(files: Sequence[tuple[StoredFile, Header]]) -> Iterator[Sequence[tuple[StoredFile, Header]]]:
    """Split sorted files where transactions are missing, and into groups that can be merged at once."""
    start = 0
    for end, ((_, header), (_, following)) in enumerate(pairwise(files), 1):
        is_next = following.first == header.last + 1 and following.before == header.after
        if not is_next or end - start == _MERGED_AT_ONCE:
            yield files[start:end]
            start = end
    if files:
        yield files[start:]
