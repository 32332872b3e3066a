"""The histories in the backup of one database, and the files of each (DESIGN.md, "Histories")."""

import logging
from bisect import bisect
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property

from litefs_django.backup.errors import DamagedBackup, LateFile
from litefs_django.backup.litestream_format import SECOND, StoredHeader
from litefs_django.backup.records import End, HistoryStart, Takeover, read_manifest, read_starts
from litefs_django.backup.store import LOST, MAX_TRANSACTIONS, MERGED, SNAPSHOTS, BackupStore, StoredFile

logger = logging.getLogger("litefs_django.backup")

_NEVER = 1 << 62  # no moment belongs to a history that begins at this time


@dataclass(frozen=True, slots=True, kw_only=True)
class History:
    """Transactions that follow each other. The site has run on them from the time `since`.

    The transactions up to the TXID `shared` are stored in the history `parent`. A history in `lost` has a `directory`.
    """

    number: int
    since: int = 0
    shared: int = 0
    parent: History | None = None
    end: End | None = None
    takeovers: tuple[Takeover, ...] = ()
    directory: str = ""

    @property
    def name(self) -> str:
        return self.directory.rstrip("/") or str(self.number)


@dataclass(frozen=True, slots=True)
class Chain:
    """The files that continue a snapshot as far as possible, up to a time."""

    files: Sequence[StoredFile]
    last: StoredFile | None  # the last file up to that time, also beyond a gap
    later: Sequence[StoredFile]  # the first file after that time in each level


class Catalog:
    """The backup at one time. All methods raise BackupError.

    `unusable` contains the files that were found damaged or late, with the error. A method that finds another one
    raises DamagedBackup, and leaves it out the next time: see `avoiding_damage`.
    """

    def __init__(self, store: BackupStore, unusable: dict[StoredFile, DamagedBackup] | None = None) -> None:
        self.store = store
        self.manifest = read_manifest(store)  # first, so that the files that it confirms are listed
        self.unusable = {} if unusable is None else unusable
        self._headers: dict[StoredFile, StoredHeader] = {}
        self._listed: dict[str, StoredFile] = {}  # by path, because an error names only that (see `watch`)

    def avoiding_damage[T](self, work: Callable[[], T]) -> T:
        """Call `work` until it finds no further damaged file."""
        while True:
            try:
                return work()
            except DamagedBackup as error:
                file = self._listed.get(error.path or "")
                if file is None or file in self.unusable:
                    raise
                if not isinstance(error, LateFile):
                    logger.warning("%s", error)
                self.unusable[file] = error

    @cached_property
    def all_snapshots(self) -> list[StoredFile]:
        return self.store.files(SNAPSHOTS)

    @cached_property
    def histories(self) -> list[History]:
        """Oldest first, without those in `lost`. The first one may be empty."""
        starts = {0: HistoryStart(0), **read_starts(self.store)}
        manifest = self.manifest
        if manifest is not None and manifest.start is not None:
            starts[manifest.history] = manifest.start
        for snapshot in self.all_snapshots:
            if snapshot.history not in starts:  # the file with the start is lost
                header = self.store.find_header(snapshot)
                starts[snapshot.history] = HistoryStart(header.time if header else _NEVER)
        found: list[History] = []
        for number, start in sorted(starts.items()):
            # The manifest has the end of its own history. That of an earlier one is in the start of the next.
            ended = manifest if manifest is not None and manifest.history == number else starts.get(number + 1)
            history = History(number=number, since=start.since)
            if ended is not None:
                history = replace(history, end=ended.end, takeovers=ended.takeovers)
            if start.shared and found[-1].number == number - 1:
                history = replace(history, shared=start.shared, parent=found[-1])
            found.append(history)
        return found

    def lost(self, after: int = 0) -> Iterator[History]:
        """Yield the histories in `lost` that the site has left after this time."""
        by_number = {history.number: history for history in self.histories}
        for name in self.store.storage.directories(LOST):
            if not name.isdecimal() or int(name) * SECOND <= after:
                continue
            directory = f"{LOST}/{name}/"
            for file in self.store.files(0, directory=directory):
                if header := self.store.find_header(file):
                    yield History(
                        number=file.history,
                        since=header.begin,
                        shared=file.first - 1,
                        parent=by_number.get(file.history),
                        directory=directory,
                    )
                    break

    def files(self, history: History, level: int, after: int = 0, until: int | None = None) -> list[StoredFile]:
        """Return a level's usable files that end after the TXID `after`, and begin at `until` at the latest.

        The list is sorted by the last TXID. Merged files that begin much earlier are left out.
        """
        found = []
        if history.parent is not None and after < history.shared:
            limit = history.shared if until is None else min(until, history.shared)
            found = [file for file in self.files(history.parent, level, after, limit) if file.last <= history.shared]
        if level == SNAPSHOTS and not history.directory:
            own = [file for file in self.all_snapshots if file.history == history.number]
        else:
            own = self.store.files(level, history.number, max(0, after - MAX_TRANSACTIONS), until, history.directory)
        return found + [file for file in own if file.last > after and file not in self.unusable]

    def header(self, file: StoredFile) -> StoredHeader:
        if file not in self._headers:
            self.watch(file)
            self._headers[file] = self.checked(file, self.store.header(file))
        return self._headers[file]

    def watch(self, file: StoredFile) -> None:
        """Call this before reading a file, so that `avoiding_damage` can leave it out."""
        self._listed[file.path] = file

    def checked(self, file: StoredFile, header: StoredHeader) -> StoredHeader:
        """Return the header. Raise LateFile."""
        for history in self.histories:
            is_here = history.number == file.history and not file.path.startswith(LOST)
            if is_here and is_late(header, history.takeovers) and not self._is_continued(history, file, header):
                raise LateFile(f"{file} in {self.store.url} is from a former primary.", file.path)
        return header

    def _is_continued(self, history: History, file: StoredFile, header: StoredHeader) -> bool:
        """Return True if the cluster has kept the transactions of a late file, which may have replaced the owner's."""
        if file.level > 0:
            return False
        for following in self.store.files(0, file.history, file.last + 1, file.last + 1):
            with suppress(DamagedBackup):
                if following.first == file.last + 1 and self.header(following).before == header.after:
                    return True
        return history.end is not None and (history.end.last, history.end.checksum) == (header.last, header.after)

    def damage_after(self, history: History, txid: int) -> list[StoredFile]:
        """Return the damaged files that were found with later transactions of this history."""
        return sorted(
            file
            for file, error in self.unusable.items()
            if file.last > txid and not isinstance(error, LateFile) and _belongs_to(file, history)
        )

    def follow(self, history: History, after: int, time: int | None = None, until: int | None = None) -> Chain:
        """Return the files that continue the TXID `after` up to a time, or to the end.

        The highest level comes first, so that only the end of level 0 is listed.
        """
        usable: list[StoredFile] = []
        later: list[StoredFile] = []
        chain: list[StoredFile] = []
        for level in reversed((0, *MERGED)):
            files = self.files(history, level, chain[-1].last if chain else after, until)
            count = len(files) if time is None else bisect(files, time, key=lambda file: self.header(file).time)
            usable += files[:count]
            later += files[count : count + 1]
            chain = list(connect(after, usable))
        return Chain(chain, max(usable, key=lambda file: file.last, default=None), later)


def is_late(header: StoredHeader, takeovers: Sequence[Takeover]) -> bool:
    """Return True if a former owner wrote the file, and it has transactions after the next owner's takeover."""
    return any(header.epoch < takeover.epoch and header.last > takeover.after for takeover in takeovers)


def _belongs_to(file: StoredFile, history: History) -> bool:
    is_here = file.path.startswith(history.directory) if history.directory else not file.path.startswith(LOST)
    if is_here and file.history == history.number:
        return True
    return history.parent is not None and file.last <= history.shared and _belongs_to(file, history.parent)


def connect(last: int, files: Sequence[StoredFile]) -> Iterator[StoredFile]:
    """Yield as few files as possible that continue a database after the TXID `last`."""
    # Of the files that continue `last`, the candidate reaches furthest. It is final once a file begins too late.
    candidate: StoredFile | None = None
    for file in sorted(files):
        if file.first > last + 1 and candidate is not None:
            yield candidate
            last = candidate.last
            candidate = None
        if file.first > last + 1:  # a gap
            return
        if file.last > (last if candidate is None else candidate.last):
            candidate = file
    if candidate is not None:
        yield candidate
