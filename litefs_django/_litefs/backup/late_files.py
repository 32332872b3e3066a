"""Removes the files that a former owner was still sending at the takeover (DESIGN.md, rule 4)."""

from __future__ import annotations

import logging
import time
from contextlib import suppress

from litefs_django._litefs.backup.batches import local_checksum
from litefs_django._litefs.backup.catalog import is_late
from litefs_django._litefs.backup.database_backup import DatabaseBackup
from litefs_django._litefs.backup.errors import DamagedBackup
from litefs_django._litefs.backup.litestream_format import StoredHeader
from litefs_django._litefs.backup.store import SNAPSHOTS, StoredFile, in_parallel
from litefs_django._litefs.backup.takeover import LATE_UPLOADS
from litefs_django._litefs.databases.transaction_files import LtxFiles

logger = logging.getLogger("litefs_django.backup")


class LateFiles:
    """Searches for late files in the first LATE_UPLOADS seconds of an owner, and once after that.

    A file whose transactions the cluster lacks is kept in `lost`.
    """

    def __init__(self, backup: DatabaseBackup) -> None:
        self._backup = backup
        self._owner = backup.owner
        self._store = backup.owner.store
        self._deadline = time.monotonic() + LATE_UPLOADS
        self._is_over = False
        self._checked: set[StoredFile] = set()  # so that each header is read once

    def move_all(self) -> None:
        mark = self._owner.mark
        # The first owner of an empty backup has had no predecessor.
        takeovers = [takeover for takeover in mark.takeovers if takeover.term > 1 or takeover.after]
        if self._is_over or not takeovers:
            return
        is_last_time = time.monotonic() > self._deadline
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
            self._is_over = True
            self._checked.clear()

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
            self._backup.store_again(file.first, file.last, floor=0)
