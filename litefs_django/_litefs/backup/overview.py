"""The moments, gaps and size of one database's backup."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from litefs_django._litefs.backup.database_backup import read_owner
from litefs_django._litefs.backup.store import MERGED, SNAPSHOTS, BackupStore, StoredFile


@dataclass(frozen=True, slots=True)
class RestorableRange:
    """Any moment from `first` to `last` can be restored, except those in `gaps`. These are Unix times.

    `size` is in bytes. `node` writes the backup. `proved_at` is when it was last restored as a test.
    """

    first: float
    last: float
    gaps: Sequence[tuple[float, float]]
    size: int
    node: str | None
    proved_at: float | None


def overview(store: BackupStore) -> RestorableRange | None:
    """Return None if there is no backup. Raise BackupError."""
    snapshots = store.files(SNAPSHOTS)
    if not snapshots:
        return None
    merged = [file for level in MERGED for file in store.files(level)]
    # Level 0 can have millions of files. Only the last ones are not merged.
    newest = store.files(0, after=max((file.last for file in merged), default=0))
    files = sorted([*merged, *newest])
    owner = read_owner(store)
    return RestorableRange(
        first=store.header(snapshots[0]).time / 1000,
        last=max(store.header(file).time for file in (snapshots[-1], *files[-1:])) / 1000,
        gaps=list(_gaps(store, snapshots, files)),
        size=sum(file.size for file in (*snapshots, *merged)) + sum(file.size for file in store.each_file(0)),
        node=owner.node if owner else None,
        proved_at=owner.proved_at if owner else None,
    )


def _gaps(
    store: BackupStore, snapshots: Sequence[StoredFile], files: Sequence[StoredFile]
) -> Iterator[tuple[float, float]]:
    """Yield the times between which transactions are missing. After each gap comes a snapshot."""
    last = snapshots[0]
    for file in files:
        if file.first > last.last + 1:
            following = next((each for each in snapshots if last.last < each.last), file)
            yield store.header(last).time / 1000, store.header(following).time / 1000
        if file.last > last.last:
            last = file
