"""Reads LiteFS's transactions in batches: one file of level 0 for each second with writes."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from pathlib import Path

from litefs_django._litefs.backup.errors import Conflict
from litefs_django._litefs.backup.litestream_format import MAX_SKEW, SECOND, StoredHeader, max_size
from litefs_django._litefs.backup.store import MAX_TRANSACTIONS
from litefs_django._litefs.databases.transaction_files import Header, LtxFiles, Page, file_name, read_header, read_pages
from litefs_django._litefs.system.paths import exists

# A batch contains about this many bytes of pages, or a single larger transaction.
_MAX_SIZE = 3 << 20


@dataclass(frozen=True, slots=True)
class Batch:
    """`pages` is None for a transaction that only a snapshot can contain. `size` is the file's maximum, in bytes."""

    header: StoredHeader
    pages: Callable[[], Iterable[Page]] | None
    size: int


def local_checksum(files: LtxFiles, txid: int) -> int | None:
    """Return the checksum of this node's database after a TXID; None if it has no file that shows it. Raise OSError."""
    try:
        if ending := files.ending(txid):
            return read_header(ending).after
        beginning = files.beginning(txid + 1)
        return read_header(beginning).before if beginning else None
    except FileNotFoundError:
        return None


def stored_header(header: Header, time: int) -> StoredHeader:
    """Return a transaction of LiteFS as a file of the backup."""
    fields = header.page_size, header.size, header.first, header.last, time, header.before, header.after
    return StoredHeader(*fields, begin=time)


def time_of(header: Header, floor: int) -> int:
    """Return the time of a commit. It is not before `floor`, also if the clocks of two nodes differ."""
    return max(floor, min(header.time, int(time.time() * SECOND)))


def _read_later(file: Path) -> Iterator[Page]:
    try:
        yield from read_pages(file)
    except OSError as error:
        raise Conflict(f"{file} cannot be stored: {error.strerror}.") from error


class BatchReader:
    """Reads the transactions after `last` from LiteFS's directory `ltx`. All methods raise OSError.

    `floor` is the time of the last transaction. `is_broken` returns True for one with a wrong checksum.
    """

    def __init__(
        self, ltx: Path, last: Header, floor: int, is_broken: Callable[[int], bool] = lambda txid: False
    ) -> None:
        self.last = last
        self.floor = floor
        self._ltx = ltx
        self._is_broken = is_broken
        self._skipped = 0

    def read(self, current: int | None, until: int | None = None) -> Batch | None:
        """Return the next batch, which ends at the TXID `until` at the latest; None if there is none.

        Transactions of the Unix second `current` are left out, because more of them may follow.
        """
        last = self.last
        first = None
        pages: dict[int, bytes] = {}
        while header := self._following(last):
            is_too_new = header.time // SECOND == current or last.last == until
            if is_too_new or (first and not self._is_together(first, header)):
                break
            file = self._ltx / file_name(header.last)
            limit = _MAX_SIZE // header.page_size
            # Another page size means a new database with the same name.
            if header.page_size != last.page_size or self._is_broken(header.last):
                self._skipped = header.last
            if header.last == self._skipped:
                if first:
                    break
                return Batch(self._finish(header, header, current), None, 0)
            changed = dict(islice(read_pages(file), limit + 1))
            if first is None and len(changed) > limit:
                size = max_size(header.size, header.page_size)
                return Batch(self._finish(header, header, current), partial(_read_later, file), size)
            if len(changed) > limit or len(pages) + len(changed) > 2 * limit:
                break
            if header.size < last.size:  # the last pages are lost, also if the database grows again
                pages = {number: page for number, page in pages.items() if number <= header.size}
            pages |= changed
            first = first or header
            last = header
        if first is None:
            return None
        size = max_size(len(pages), last.page_size)
        return Batch(self._finish(first, last, current), partial(sorted, pages.items()), size)

    @staticmethod
    def _is_together(first: Header, header: Header) -> bool:
        """Only the end of a file can be restored, so no file continues in the next second."""
        return header.time // SECOND == first.time // SECOND and header.last - first.first < MAX_TRANSACTIONS

    def _finish(self, first: Header, last: Header, current: int | None) -> StoredHeader:
        begin = time_of(first, self.floor)
        end = time_of(last, begin)
        following = self._following(last)
        next_second = following.time // SECOND if following else current
        self.last = last
        self.floor = end
        ends_second = next_second is not None and end // SECOND < next_second
        header = replace(last, first=first.first, before=first.before)
        if begin - first.time > MAX_SKEW:
            # One of two clocks was wrong, so this time proves nothing.
            begin = 0
        return replace(stored_header(header, end), begin=begin, ends_second=ends_second)

    def _following(self, header: Header) -> Header | None:
        """Return the next transaction. A busy node has too many files to list them each second."""
        file = self._ltx / file_name(header.last + 1)
        following = read_header(file) if exists(file) else None
        return following if following is not None and following.before == header.after else None

    def is_continued(self, *, lists_files: bool) -> bool:
        """Return False if LiteFS has deleted or replaced the last transaction that was read, or the next one.

        LiteFS deletes its files by their times, which are out of order after a change of the clock. Only a listing,
        which is slow, shows that.
        """
        files = LtxFiles(self._ltx)
        file = files.ending(self.last.last)
        is_last = file is not None and read_header(file).after == self.last.after
        return (is_last and not (lists_files and files.last > self.last.last)) or bool(self._following(self.last))
