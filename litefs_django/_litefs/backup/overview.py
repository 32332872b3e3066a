"""The moments, gaps and size of each history in one database's backup."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, pairwise

from litefs_django._litefs.backup.catalog import Catalog, History
from litefs_django._litefs.backup.errors import DamagedBackup
from litefs_django._litefs.backup.litestream_format import SECOND
from litefs_django._litefs.backup.store import MERGED, SNAPSHOTS, StoredFile, in_parallel


@dataclass(frozen=True, slots=True)
class RestorableRange:
    """Any second from `first` to `last` can be restored, except those in `gaps`. These are Unix times.

    `is_cut_off` is True if the history had later transactions. `size` is in bytes.
    """

    history: History
    first: float
    last: float
    gaps: Sequence[tuple[float, float]]
    is_cut_off: bool
    size: int


def overview(catalog: Catalog) -> list[RestorableRange]:
    """Return the histories with a moment that can be restored, oldest first. Raise BackupError."""
    histories = sorted([*catalog.histories, *catalog.lost()], key=lambda history: history.since)
    found = (catalog.avoiding_damage(partial(_describe, catalog, history)) for history in histories)
    return [restorable for restorable in found if restorable is not None]


def _describe(catalog: Catalog, history: History) -> RestorableRange | None:
    """Follow the history's files from its first snapshot. Return None if none of its moments can be restored."""
    snapshots = _snapshots(catalog, history)
    if not snapshots:
        return None
    top = snapshots[0]  # the last file that the chain has reached
    newest = 0
    size = top.size if _is_own(top, history) else 0
    gaps = []
    for after, until, files in _days(catalog, history, snapshots):
        beginning = {file.first: file for file in sorted(files, key=lambda file: -file.level)}
        for file in sorted(files, key=lambda file: (file.last, file.level)):
            if not after < file.last <= until:
                continue
            newest = file.last
            if _is_own(file, history):
                size += file.size
            if file.first <= top.last + 1 <= file.last:
                if file.level:  # level 0 does not reach this file
                    gaps += _gap(catalog, top, beginning.get(top.last + 1), file)
                top = file
    end = catalog.header(top)
    last = end.time
    if history.end and history.end.last == end.last:
        last = max(last, history.end.until)
    first = max(history.since, catalog.header(snapshots[0]).time)
    if history.since > last:
        return None
    is_cut_off = max(newest, history.end.last if history.end else 0) > top.last
    return RestorableRange(
        history,
        first / SECOND,
        last / SECOND,
        [(max(start, first) / SECOND, stop / SECOND) for start, stop in gaps if stop > first],
        is_cut_off or bool(catalog.damage_after(history, top.last)),
        size,
    )


def _snapshots(catalog: Catalog, history: History) -> list[StoredFile]:
    """Return the snapshots from which the history's own moments are restored."""
    snapshots = catalog.files(history, SNAPSHOTS)
    inherited = sum(not _is_own(file, history) for file in snapshots)
    return snapshots[max(0, inherited - 1) :]


def _is_own(file: StoredFile, history: History) -> bool:
    return file.history == history.number and file.path.startswith(history.directory)


def _days(
    catalog: Catalog, history: History, snapshots: Sequence[StoredFile]
) -> Iterator[tuple[int, float, list[StoredFile]]]:
    """Yield the TXIDs of a snapshot and the next one, and the files between them. All files can be millions."""
    for snapshot, following in pairwise([*snapshots, None]):
        assert snapshot is not None
        until = following and following.last
        files = [file for level in (0, *MERGED) for file in catalog.files(history, level, snapshot.last, until)]
        yield snapshot.last, until or float("inf"), [*files, *filter(None, [following])]


def _gap(catalog: Catalog, before: StoredFile, next_: StoredFile | None, after: StoredFile) -> list[tuple[int, int]]:
    """Return the times between two files, if a second ends there. `next_` begins right after the first one."""
    start = catalog.header(before).until
    stop = catalog.header(after).time
    if next_ is not None:
        start = max(start, catalog.header(next_).begin - 1)
    return [(start, stop)] if (start + 1) // SECOND < stop // SECOND else []


def verify(catalog: Catalog, report: Callable[[str], None]) -> None:
    """Read all files, and add the damaged ones to `catalog.unusable`. `report` is called after each file."""

    def check(file: StoredFile) -> StoredFile:
        try:
            catalog.store.verify(file)
        except DamagedBackup as error:
            catalog.unusable[file] = error
        return file

    for history in (*catalog.histories, *catalog.lost()):
        snapshots = _snapshots(catalog, history)
        days = (
            [file for file in files if after < file.last <= until]
            for after, until, files in _days(catalog, history, snapshots)
        )
        for files in chain([snapshots[:1]], days):
            for file in in_parallel(check, [file for file in files if _is_own(file, history)]):
                report(file.path)
