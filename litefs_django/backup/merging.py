"""Merges the files of a backup. This reads each file of level 0 soon after its upload, and so finds damage early."""

import logging
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import NamedTuple

from litefs_django.backup.catalog import Catalog, connect, is_late
from litefs_django.backup.database_backup import DatabaseBackup
from litefs_django.backup.errors import DamagedBackup
from litefs_django.backup.litestream_format import merge
from litefs_django.backup.store import MERGED, SNAPSHOTS, StoredFile, in_parallel

logger = logging.getLogger("litefs_django.backup")

# Files that are merged at once, and the memory for reading them.
_MERGED_AT_ONCE = 100
_MERGE_MEMORY = 8 << 20
_MIN_READ_SIZE = 128 << 10


class Merger:
    """Merges the files of the owner's history. All methods raise BackupError, and can be called again."""

    def __init__(self, backup: DatabaseBackup) -> None:
        self._backup = backup
        self._store = backup.owner.store
        self._history = backup.owner.manifest.history
        self._merged: dict[int, int] = {}  # the last TXID that is done, by level

    def merge(self, level: int) -> None:
        """Merge the files of the level below that are not in this level yet."""
        if not self._merged:
            self._merged = self._find_merged()
        target = self._backup.last_txid if level == 1 else self._merged[level - 1]
        if target <= self._merged[level]:
            return
        files = self._list(level, target)
        if level == 1 and self._fill_gaps(files, target):
            files = self._list(level, target)
        for group in self._groups(files):
            self._merge_or_repair(level, group)
            self._merged[level] = group[-1].last
        self._merged[level] = target

    def _find_merged(self) -> dict[int, int]:
        """Return the last TXID that each level has already, according to the storage."""
        catalog = Catalog(self._store)
        history = replace(catalog.histories[-1], parent=None)
        snapshots = [file.last for file in catalog.files(history, SNAPSHOTS)]
        last_snapshot = snapshots[-1] if snapshots else 0
        previous_snapshot = snapshots[-2] if len(snapshots) > 1 else 0
        found = {}
        for level in MERGED:
            # Level 1 is also a second copy of level 0. The others only continue the last snapshot.
            after = previous_snapshot if level == 1 else last_snapshot
            found[level] = max((file.last for file in catalog.files(history, level, after)), default=after)
        return found

    def _list(self, level: int, target: int) -> list[StoredFile]:
        files = self._store.files(level - 1, self._history, self._merged[level] + 1, target)
        return [file for file in files if file.last <= target]

    def _fill_gaps(self, files: Sequence[StoredFile], target: int) -> bool:
        """Store missing transactions again. Return True if there were any."""
        gaps = list(_find_gaps(files, max(self._merged[1], self._backup.skipped), target))
        for first, last, previous in gaps:
            self._repair(first, last, previous, f"{self._store.url} lacks the transactions {first:x} to {last:x}.")
        return bool(gaps)

    def _repair(self, first: int, last: int, previous: StoredFile | None, problem: str) -> bool:
        """Store these transactions again, or ask for a snapshot and return False. `previous` is the file before."""
        start = self._backup.owner.manifest.start
        floor = start.since if start else 0
        if previous:
            header = self._store.find_header(previous)
            floor = header.time if header else 0
        is_stored = self._backup.store_again(first, last, floor)
        logger.warning("%s %s", problem, "Stored them again." if is_stored else "A snapshot follows.")
        if not is_stored and last > self._backup.base:
            self._backup.request_snapshot()
        return is_stored

    def _groups(self, files: Sequence[StoredFile]) -> Iterator[Sequence[StoredFile]]:
        """Split files where transactions are missing, at the snapshot, and into groups that can be merged at once."""
        chain = _connect_across_gaps(files)
        start = 0
        for end, (file, following) in enumerate(pairwise(chain), 1):
            is_at_gap = following.first > file.last + 1
            is_at_snapshot = file.last <= self._backup.base < following.last
            if is_at_gap or is_at_snapshot or end - start == _MERGED_AT_ONCE:
                yield chain[start:end]
                start = end
        if chain:
            yield chain[start:]

    def _merge_or_repair(self, level: int, files: Sequence[StoredFile], repaired: str | None = None) -> None:
        """Merge the files. Store a damaged one again, unless it is the path `repaired`; otherwise leave it out."""
        try:
            self._merge(level, files)
        except DamagedBackup as error:
            at = next((at for at, file in enumerate(files) if file.path == error.path), None)
            if at is None:
                raise
            file = files[at]
            before = files[:at]
            after = files[at + 1 :]
            # LiteFS's files can replace only level 0.
            if level > 1 or file.path == repaired:
                logger.warning("%s A snapshot follows.", error)
                self._backup.request_snapshot()  # Litestream would read this file
            elif self._repair(file.first, file.last, before[-1] if before else None, str(error)):
                self._merge_or_repair(level, [*before, *self._replacements_of(file), *after], repaired=file.path)
                return
            for part in (before, after):
                if part:
                    self._merge_or_repair(level, part)

    def _replacements_of(self, file: StoredFile) -> list[StoredFile]:
        """Return the files of level 0 that have this one's transactions after a repair. There may be several."""
        listed = self._store.files(0, self._history, file.first, file.last)
        return list(connect(file.first - 1, [new for new in listed if new.last <= file.last]))

    def _merge(self, level: int, files: Sequence[StoredFile]) -> None:
        part = max(_MIN_READ_SIZE, _MERGE_MEMORY // len(files))
        opened = list(in_parallel(lambda file: self._store.open(file, self._store.read(file, part)), files))
        headers = [header for header, _ in opened]
        for file, header, previous in zip(files, headers, [None, *headers], strict=False):
            breaks_chain = previous and header.first == previous.last + 1 and header.before != previous.after
            if breaks_chain or is_late(header, self._backup.owner.manifest.takeovers):
                raise DamagedBackup(f"{file} in {self._store.url} is from a former primary.", file.path)
        first = headers[0]
        last = headers[-1]
        begin = first.begin if first.is_begin_exact else 0
        header = replace(last, first=first.first, before=first.before, begin=begin)
        # The result has no more pages than its sources. Only an upper limit is needed, so the margin is generous.
        max_size = 2 * sum(file.size for file in files)
        self._backup.owner.check()
        self._backup.owner.write(level, header, partial(merge, opened), max_size)


class _Gap(NamedTuple):
    """The missing TXIDs `first` to `last`, and the file before them."""

    first: int
    last: int
    previous: StoredFile | None


def _find_gaps(files: Sequence[StoredFile], after: int, until: int) -> Iterator[_Gap]:
    """Yield the TXIDs above `after`, and up to `until`, that none of these files has."""
    reached = after
    previous = None
    for file in sorted(files):
        if file.first > reached + 1:
            yield _Gap(reached + 1, file.first - 1, previous)
        if file.last > reached:
            reached = file.last
            previous = file
    if until > reached:
        yield _Gap(reached + 1, until, previous)


def _connect_across_gaps(files: Sequence[StoredFile]) -> list[StoredFile]:
    """Return as few of these files as have all their transactions. `connect` alone stops at the first gap."""
    chain: list[StoredFile] = []
    reached = 0
    while rest := [file for file in files if file.last > reached]:
        first = min(file.first for file in rest)
        chain += connect(max(reached, first - 1), rest)
        reached = chain[-1].last
    return chain
