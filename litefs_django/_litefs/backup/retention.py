"""Deletes the files that no moment of the last BACKUP_KEEP seconds needs."""

from __future__ import annotations

import time
from functools import partial

from litefs_django._litefs.backup.catalog import Catalog
from litefs_django._litefs.backup.litestream_format import SECOND
from litefs_django._litefs.backup.records import delete_starts
from litefs_django._litefs.backup.store import LOST, MERGED, SNAPSHOTS, BackupStore, StoredFile

_SHORTCUTS = (2, 3)  # these levels only speed up the restore of the newest state
_MAX_DELETED = 2  # snapshots at once, so that a clock that is far ahead does not delete everything


def delete_shortcuts(store: BackupStore) -> None:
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


def _snapshots_until(catalog: Catalog, time: float) -> list[StoredFile]:
    usable = [file for file in catalog.all_snapshots if file not in catalog.unusable]
    return [file for file in usable if catalog.header(file).time <= time]


def _position(file: StoredFile) -> tuple[int, int]:
    return file.history, file.last
