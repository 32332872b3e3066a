"""Merges the files of a backup. This reads each file of level 0 soon after its upload, and so finds damage early."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise

from litefs_django._litefs.backup.catalog import Catalog, connect, is_late
from litefs_django._litefs.backup.database_backup import DatabaseBackup
from litefs_django._litefs.backup.errors import DamagedBackup
from litefs_django._litefs.backup.litestream_format import merge
from litefs_django._litefs.backup.store import MERGED, SNAPSHOTS, StoredFile, in_parallel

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
        self._history = backup.owner.mark.history
        self._merged: dict[int, int] = {}  # the last TXID that is done, by level

    def merge(self, level: int) -> None:
        """Merge the files of the level below that are not in this level yet."""
        self._merged = self._merged or self._find_merged()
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
        snapshots = [0, 0, *(file.last for file in catalog.files(history, SNAPSHOTS))]
        found = {}
        for level in MERGED:
            # Level 1 is also a second copy of level 0. The others only continue the last snapshot.
            after = snapshots[-2 if level == 1 else -1]
            found[level] = max((file.last for file in catalog.files(history, level, after)), default=after)
        return found

    def _list(self, level: int, target: int) -> list[StoredFile]:
        files = self._store.files(level - 1, self._history, self._merged[level] + 1, target)
        return [file for file in files if file.last <= target]

    def _fill_gaps(self, files: Sequence[StoredFile], target: int) -> bool:
        """Store missing transactions again. Return True if there were any."""
        gaps: list[tuple[int, int, StoredFile | None]] = []
        last = self._merged[1]
        previous = None
        for file in (*sorted(files), None):
            first = file.first if file else target + 1
            last = max(last, self._backup.skipped)
            if first > last + 1:
                gaps.append((last + 1, first - 1, previous))
            if file is not None and file.last > last:
                last = file.last
                previous = file
        for first, last, previous in gaps:
            self._repair(first, last, previous, f"{self._store.url} lacks the transactions {first:x} to {last:x}.")
        return bool(gaps)

    def _repair(self, first: int, last: int, previous: StoredFile | None, problem: str) -> bool:
        """Store these transactions again, or ask for a snapshot and return False. `previous` is the file before."""
        start = self._backup.owner.mark.start
        floor = start.since if start else 0
        if previous:
            header = self._store.find_header(previous)
            floor = header.time if header else 0
        is_stored = self._backup.store_again(first, last, floor)
        logger.warning("%s %s", problem, "Stored them again." if is_stored else "A snapshot follows.")
        if not is_stored and last > self._backup.base:
            self._backup.base = 0
        return is_stored

    def _groups(self, files: Sequence[StoredFile]) -> Iterator[Sequence[StoredFile]]:
        """Split files where transactions are missing, at the snapshot, and into groups that can be merged at once."""
        chain: list[StoredFile] = []
        while rest := [file for file in files if not chain or file.last > chain[-1].last]:
            chain += connect(max(min(rest).first - 1, chain[-1].last if chain else 0), rest)
        start = 0
        for end, (file, following) in enumerate(pairwise(chain), 1):
            is_at_snapshot = file.last <= self._backup.base < following.last
            if following.first > file.last + 1 or is_at_snapshot or end - start == _MERGED_AT_ONCE:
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
            if level > 1 or file.path == repaired:
                logger.warning("%s A snapshot follows.", error)
                self._backup.base = 0  # Litestream would read this file
            elif self._repair(file.first, file.last, files[at - 1] if at else None, str(error)):
                again = self._store.files(0, self._history, file.first, file.last)
                replaced = list(connect(file.first - 1, [new for new in again if new.last <= file.last]))
                self._merge_or_repair(level, [*files[:at], *replaced, *files[at + 1 :]], file.path)
                return
            for part in filter(None, (files[:at], files[at + 1 :])):
                self._merge_or_repair(level, part)

    def _merge(self, level: int, files: Sequence[StoredFile]) -> None:
        part = max(_MIN_READ_SIZE, _MERGE_MEMORY // len(files))
        opened = list(in_parallel(lambda file: self._store.open(file, self._store.read(file, part)), files))
        headers = [header for header, _ in opened]
        for file, header, previous in zip(files, headers, [None, *headers], strict=False):
            is_other = previous and header.first == previous.last + 1 and header.before != previous.after
            if is_other or is_late(header, self._backup.owner.mark.takeovers):
                raise DamagedBackup(f"{file} in {self._store.url} is from a former primary.", file.path)
        first = headers[0]
        last = headers[-1]
        begin = first.begin if first.term else 0  # format 2 records only the second
        header = replace(last, first=first.first, before=first.before, begin=begin)
        self._backup.owner.check()
        self._backup.owner.write(level, header, partial(merge, opened), 2 * sum(file.size for file in files))
