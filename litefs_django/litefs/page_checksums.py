"""LiteFS's checksum of a database, computed from its files while LiteFS changes them, without any lock.

The checksum is the XOR of one checksum for each page. A page that changes while the files are read is in one of the
following transactions, which then replaces its checksum. Source: LiteFS v0.5.14, db.go; ltx v0.3, checksum.go.
"""

from array import array
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

from litefs_django.litefs import wal
from litefs_django.litefs.transaction_files import Header, LtxFiles, as_damaged, file_name, read_header, read_pages
from litefs_django.system.paths import exists

EMPTY = 1 << 63  # the checksum of a database without pages; this bit is set in each checksum of a database
_ALL_BITS = (1 << 64) - 1
_READ_SIZE = 1 << 16  # bytes; other threads get the GIL at each read


def lock_page(page_size: int) -> int:
    """Return the number of the page at 1 GB, which is never used (sqlite.org/fileformat2.html, the lock-byte page)."""
    return (1 << 30) // page_size + 1


def page_checksum(number: int, page: bytes) -> int:
    """Return the CRC64-ISO of a page and its number, without the highest bit.

    A loop over the bytes would be much slower. The page is one large number here, whose lowest bits are the highest
    powers of a polynomial. It is divided by x^64 + x^4 + x^3 + x + 1 in steps that each remove up to half of it.
    """
    value = int.from_bytes(number.to_bytes(4) + page, "little") ^ _ALL_BITS
    for bits, mask, scale, shift in _steps(len(page)):
        low = value & mask
        low ^= low << scale
        value = (value >> bits) ^ ((low ^ (low << (3 * scale))) << shift)
    return ~value & _ALL_BITS & ~EMPTY


@cache
def _steps(page_size: int) -> list[tuple[int, int, int, int]]:
    """Return the steps of the division: the bits to remove, their mask, the scale s, and the shift of their remainder.

    If s is a power of two, x^64s = x^4s + x^3s + x^s + 1, which is (x^s + 1)(x^3s + 1). So a step removes the lowest
    bits, multiplies them by these two factors, and adds the product 60s bits higher. It can remove up to 60s bits, or
    the product would overlap them, and must leave 64s. Each step takes the scale with which it removes the most.
    """
    steps = []
    length = 8 * (4 + page_size) + 64  # bits: the page's number, the page, and the CRC
    while length > 64:
        scales = [1 << power for power in range(length.bit_length())]
        bits, scale = max((min(60 * scale, length - 64 * scale), scale) for scale in scales)
        steps.append((bits, (1 << bits) - 1, scale, 60 * scale - bits))
        length -= bits
    return steps


class PageChecksums:
    """The checksum of each page of the database in `directory`, which is DATA_PATH/dbs/NAME: 8 bytes for each page.

    `start` is a transaction that LiteFS has applied. Call `read` first. All methods raise OSError, with EIO if a
    transaction's file is damaged. `checksum_of` can be a faster version of `page_checksum`.
    """

    def __init__(
        self, directory: Path, start: Header, checksum_of: Callable[[int, bytes], int] = page_checksum
    ) -> None:
        self._header = start
        self._directory = directory
        self._checksum_of = checksum_of
        self._pages = array("Q")  # without pages at the end that were never set
        self._total = EMPTY

    @property
    def matches(self) -> bool:
        """True if the pages give the checksum that LiteFS has recorded for the last applied transaction."""
        return self._total == self._header.after

    def read(self) -> list[Path]:
        """Read the database. Return the files of the transactions since the start, which have to be applied."""
        if self._header.size:
            # The WAL comes first: SQLite reuses it only after its pages are in the database file.
            in_wal = self._read_wal()
            for number, page in self._read_database():
                self._set(number, self._checksum_of(number, page))
            for number, checksum in in_wal.items():
                self._set(number, checksum)
        files: list[Path] = []
        file = self._file(self._header.last + 1)
        while exists(file):
            files.append(file)
            file = self._file(self._header.last + len(files) + 1)
        return files

    def advance(self, txid: int) -> None:
        """Apply the transactions up to this TXID."""
        while self._header.last < txid:
            self.apply(self._file(self._header.last + 1))

    def apply(self, file: Path) -> None:
        """Apply the next transaction."""
        header = read_header(file)
        if header.last != self._header.last + 1:
            raise as_damaged(file)
        self._header = header
        while len(self._pages) > header.size:
            self._total ^= self._pages.pop()
        for number, page in read_pages(file):
            self._set(number, self._checksum_of(number, page))

    def _file(self, txid: int) -> Path:
        return self._directory / "ltx" / file_name(txid)

    def _set(self, number: int, checksum: int) -> None:
        if 1 <= number <= self._header.size and number != lock_page(self._header.page_size):
            if number > len(self._pages):
                self._pages.frombytes(bytes(8 * (number - len(self._pages))))
            self._total ^= self._pages[number - 1] ^ checksum
            self._pages[number - 1] = checksum

    def _read_database(self) -> Iterator[tuple[int, bytes]]:
        try:
            file = (self._directory / "database").open("rb", _READ_SIZE)
        except FileNotFoundError:
            return
        with file:
            for number in range(1, self._header.size + 1):
                page = file.read(self._header.page_size)
                if len(page) < self._header.page_size:
                    return
                yield number, page

    def _read_wal(self) -> dict[int, int]:
        """Return the checksums of the pages in the WAL up to the start; none if it has been reset since."""
        last = self._header
        found = {}
        frame_size = wal.FRAME_HEADER_SIZE + last.page_size
        try:
            file = (self._directory / "wal").open("rb", _READ_SIZE)
        except FileNotFoundError:
            return {}
        with file:
            if wal.read_salt(file.fileno()) != last.wal_salts:
                return {}
            file.seek(wal.HEADER_SIZE)
            for _ in range(wal.HEADER_SIZE, last.wal_end, frame_size):
                frame = file.read(frame_size)
                if len(frame) < frame_size:
                    return {}
                number = int.from_bytes(frame[wal.FRAME_PAGE_NUMBER])
                found[number] = self._checksum_of(number, frame[wal.FRAME_HEADER_SIZE :])
            # A new salt means that SQLite has begun to overwrite these frames.
            if wal.read_salt(file.fileno()) == last.wal_salts:
                return found
        return {}


def read_transaction(directory: Path, txid: int) -> Header | None:
    """Return the transaction with this TXID; None if it has no file. Raise OSError, with EIO if it is damaged."""
    file = LtxFiles(directory / "ltx").ending(txid)
    if file is None:
        return None
    try:
        return read_header(file)
    except FileNotFoundError:
        # LiteFS has just deleted the file.
        return None
