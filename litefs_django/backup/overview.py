"""The moments, gaps and size of each history in one database's backup."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, zip_longest
from typing import NamedTuple

from litefs_django.backup.catalog import Catalog, History
from litefs_django.backup.errors import DamagedBackup
from litefs_django.backup.litestream_format import SECOND
from litefs_django.backup.store import MERGED, SNAPSHOTS, StoredFile, in_parallel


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
    newest = 0  # the last TXID of any file, also beyond a break in the chain
    size = top.size if _is_own(top, history) else 0
    gaps = []
    for section in _sections(catalog, history, snapshots):
        # Of the files that begin with the same TXID, that of the lowest level wins.
        by_first = {file.first: file for file in sorted(section.listed, key=lambda file: -file.level)}
        # Level 0 goes first. So a higher level continues the chain only where level 0 lacks a file.
        for file in sorted(section.files, key=lambda file: (file.last, file.level)):
            newest = file.last
            if _is_own(file, history):
                size += file.size
            continues_chain = file.first <= top.last + 1 <= file.last
            if not continues_chain:
                continue
            if file.level > 0:
                gaps += _gap(catalog, top, by_first.get(top.last + 1), file)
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
    # The moments before its first own snapshot need the last one of its parent.
    inherited = sum(not _is_own(file, history) for file in snapshots)
    return snapshots[max(0, inherited - 1) :]


def _is_own(file: StoredFile, history: History) -> bool:
    return file.history == history.number and file.path.startswith(history.directory)


class _Section(NamedTuple):
    """The `files` that end after a snapshot, up to the next one. `listed` also has those that end beyond that."""

    files: list[StoredFile]
    listed: list[StoredFile]


def _sections(catalog: Catalog, history: History, snapshots: Sequence[StoredFile]) -> Iterator[_Section]:
    """List the files from one snapshot to the next, because all files together can be millions."""
    for snapshot, following in zip_longest(snapshots, snapshots[1:]):
        until = following.last if following else None
        listed = [file for level in (0, *MERGED) for file in catalog.files(history, level, snapshot.last, until)]
        if following:
            listed.append(following)
        files = [file for file in listed if file.last > snapshot.last and (until is None or file.last <= until)]
        yield _Section(files, listed)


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
        sections = (section.files for section in _sections(catalog, history, snapshots))
        for files in chain([snapshots[:1]], sections):
            for file in in_parallel(check, [file for file in files if _is_own(file, history)]):
                report(file.path)
