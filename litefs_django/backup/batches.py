"""Reads LiteFS's transactions in batches: one file of level 0 for each second with writes."""

import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from pathlib import Path

from litefs_django.backup.errors import Conflict
from litefs_django.backup.litestream_format import MAX_SKEW, SECOND, StoredHeader, max_size
from litefs_django.backup.store import MAX_TRANSACTIONS
from litefs_django.litefs.transaction_files import Header, LtxFiles, Page, file_name, read_header, read_pages
from litefs_django.system.paths import exists

# Bytes of pages. A larger transaction is a batch of its own. A batch of smaller ones has at most twice as many.
_MAX_SIZE = 3 << 20

_Pages = dict[int, bytes]  # by number


@dataclass(slots=True)
class Batch:
    """Transactions that become one file."""

    header: StoredHeader
    pages: Callable[[], Iterable[Page]] | None  # None for a transaction that only a snapshot can contain
    size: int  # the file's maximum, in bytes
    needs_upload: bool = True  # False once it is stored, and without `pages`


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
    return StoredHeader(
        page_size=header.page_size,
        size=header.size,
        first=header.first,
        last=header.last,
        time=time,
        before=header.before,
        after=header.after,
        begin=time,
    )


def time_of(header: Header, floor: int) -> int:
    """Return the time of a commit. It is not before `floor`, also if the clocks of two nodes differ."""
    return max(floor, min(header.time, int(time.time() * SECOND)))


def _read_later(file: Path) -> Iterator[Page]:
    try:
        yield from read_pages(file)
    except OSError as error:
        raise Conflict(f"{file} cannot be stored: {error.strerror}.") from error


class BatchReader:
    """Reads the transactions after `start` from LiteFS's directory `ltx`. All methods raise OSError.

    `floor` is the time of the last transaction. `find_break` returns True, once, for one with a wrong checksum.
    """

    def __init__(
        self, ltx: Path, start: Header, floor: int, find_break: Callable[[int], bool] = lambda txid: False
    ) -> None:
        self.floor = floor
        self._ltx = ltx
        self._previous = start  # the last transaction of the last batch
        self._find_break = find_break
        self._skipped_txid = 0  # the last one that was left to a snapshot

    @property
    def last_txid(self) -> int:
        """The last TXID that was read."""
        return self._previous.last

    def read(self, current: int | None, until: int | None = None) -> Batch | None:
        """Return the next batch, which ends at the TXID `until` at the latest; None if there is none.

        Transactions from the Unix second `current` until now are left out, because more of them may follow.
        """
        transactions = self._transactions(current, until)
        first = next(transactions, None)
        if first is None:
            return None
        if self._leave_to_snapshot(first, self._previous):
            return Batch(self._advance(first, first, current), None, 0, needs_upload=False)
        pages = self._read_if_small(first)
        if pages is None:
            # A large transaction is read during its upload, so that it is never in memory as a whole.
            read_later = partial(_read_later, self._ltx / file_name(first.last))
            return Batch(self._advance(first, first, current), read_later, max_size(first.size, first.page_size))
        last, pages = self._merge(first, pages, transactions)
        size = max_size(len(pages), last.page_size)
        return Batch(self._advance(first, last, current), partial(sorted, pages.items()), size)

    def _transactions(self, current: int | None, until: int | None) -> Iterator[Header]:
        """Yield the unread transactions, up to the limits of `read`."""
        previous = self._previous
        while header := self._following(previous):
            # A time after the present is from a clock that was ahead, and must not delay the backup.
            is_too_new = current is not None and current <= header.time // SECOND <= max(current, time.time())
            if is_too_new or previous.last == until:
                return
            yield header
            previous = header

    def _merge(self, first: Header, pages: _Pages, following: Iterable[Header]) -> tuple[Header, _Pages]:
        """Add the following transactions while they fit. Return the last one that was added, and all pages."""
        last = first
        for header in following:
            changed = self._read_if_small(header) if self._may_join(header, first, last) else None
            if changed is None or len(pages) + len(changed) > 2 * (_MAX_SIZE // header.page_size):
                break
            if header.size < last.size:  # the last pages are lost, also if the database grows again
                pages = {number: page for number, page in pages.items() if number <= header.size}
            pages |= changed
            last = header
        return last, pages

    def _may_join(self, header: Header, first: Header, last: Header) -> bool:
        """Return True if a batch with the transactions `first` to `last` may contain this one, too."""
        # Only the end of a file can be restored, so no file continues in the next second.
        if header.time // SECOND != first.time // SECOND:
            return False
        # A search for a TXID lists only the files that begin at most this far before it.
        if header.last - first.first >= MAX_TRANSACTIONS:
            return False
        return not self._leave_to_snapshot(header, last)

    def _leave_to_snapshot(self, header: Header, previous: Header) -> bool:
        """Skip the transaction, and return True, if only a snapshot can contain it."""
        # Another page size means a new database with the same name.
        if header.page_size != previous.page_size or self._find_break(header.last):
            # Remember the TXID: the next batch may ask again, and `find_break` reports a file only once.
            self._skipped_txid = header.last
        return header.last == self._skipped_txid

    def _read_if_small(self, header: Header) -> _Pages | None:
        """Return the pages of a transaction; None if it is too large to share a batch."""
        limit = _MAX_SIZE // header.page_size
        pages = dict(islice(read_pages(self._ltx / file_name(header.last)), limit + 1))
        return pages if len(pages) <= limit else None

    def _advance(self, first: Header, last: Header, current: int | None) -> StoredHeader:
        """Record that these transactions are read. Return the header of their file."""
        begin = time_of(first, self.floor)
        end = time_of(last, begin)
        following = self._following(last)
        next_second = following.time // SECOND if following else current
        # Nothing raises from here on, so a call after an error reads the same transactions again.
        self._previous = last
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
        file = files.ending(self.last_txid)
        is_unchanged = file is not None and read_header(file).after == self._previous.after
        if is_unchanged and not (lists_files and files.last > self.last_txid):
            return True
        return self._following(self._previous) is not None
