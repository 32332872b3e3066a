"""LiteFS's checksum of a database, computed from its files while LiteFS changes them, without any lock.

The checksum is the XOR of one checksum for each page. A page that changes while the files are read is in one of the
following transactions, which then replaces its checksum. Source: LiteFS v0.5.14, db.go; ltx v0.3, checksum.go.
"""

from __future__ import annotations

import os
import struct
from array import array
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from litefs_django._litefs.databases.transaction_files import LtxFiles, stream_pages

_FLAG = 1 << 63  # set in each checksum of a database
_ALL_BITS = (1 << 64) - 1
_LOCK_BYTE = 1 << 30  # its page is never used (sqlite.org/fileformat2.html, the lock-byte page)
_PAGE_SIZES = [1 << bits for bits in range(9, 17)]
_READ_SIZE = 1 << 16  # bytes; other threads get the GIL at each read

# ltx.Header: magic, page size, size of the database in pages, last TXID, and offset, size and salts in the WAL.
_LTX_HEADER = struct.Struct(">4s4xII8xQ16xQQ8s28x")
_LTX_TRAILER_SIZE = 16
_WAL_HEADER_SIZE, _FRAME_HEADER_SIZE = 32, 24
_SALTS_OFFSET = 16


def page_checksum(number: int, page: bytes) -> int:
    """Return the CRC64-ISO of a page and its number, without the highest bit.

    A loop over the bytes would be much slower. The page is one large number here, whose lowest bits are the highest
    powers of a polynomial. It is divided by x^64 + x^4 + x^3 + x + 1 in steps that each remove up to half of it.
    """
    value = int.from_bytes(number.to_bytes(4) + page, "little") ^ _ALL_BITS
    for bits, mask, scale, shift in _steps(len(page)):
        low = value & mask
        low ^= low << scale
        value = value >> bits ^ (low ^ low << 3 * scale) << shift
    return ~value & _ALL_BITS & ~_FLAG


@cache
def _steps(page_size: int) -> list[tuple[int, int, int, int]]:
    """Return the steps of the division. If s is a power of two, x^64s = x^4s + x^3s + x^s + 1."""
    steps, length = [], 8 * (4 + page_size) + 64
    while length > 64:
        options = [(min(60 << power, length - (64 << power)), 1 << power) for power in range(length.bit_length())]
        bits, scale = max(options)
        steps.append((bits, (1 << bits) - 1, scale, 60 * scale - bits))
        length -= bits
    return steps


@dataclass(frozen=True, slots=True)
class Transaction:
    """An LTX file. `size` and `checksum` are those of the database after it. Its frames end at `wal_end` in the WAL."""

    txid: int
    page_size: int
    size: int
    checksum: int
    wal_end: int
    wal_salts: bytes

    @classmethod
    def read(cls, path: Path) -> Transaction:
        """Raise OSError, or ValueError if the file is damaged."""
        with path.open("rb") as file:
            header = file.read(_LTX_HEADER.size + _LTX_TRAILER_SIZE)
            if len(header) < _LTX_HEADER.size + _LTX_TRAILER_SIZE:
                raise ValueError(f"{path} is incomplete.")
            file.seek(-_LTX_TRAILER_SIZE, os.SEEK_END)
            checksum = int.from_bytes(file.read(8))
        magic, page_size, size, txid, offset, length, salts = _LTX_HEADER.unpack_from(header)
        if magic != b"LTX1" or (size and page_size not in _PAGE_SIZES):
            raise ValueError(f"{path} has an invalid header.")
        return cls(txid, page_size, size, checksum, offset + length, salts)


class PageChecksums:
    """The checksum of each page of the database in `directory`, which is DATA_PATH/dbs/NAME: 8 bytes for each page.

    `start` is a transaction that LiteFS has applied. Call `read` first. All methods raise OSError, or ValueError if a
    transaction's file is damaged. The two functions can be replaced by faster ones.
    """

    def __init__(
        self,
        directory: Path,
        start: Transaction,
        checksum_of: Callable[[int, bytes], int] = page_checksum,
        pages_of: Callable[[Path], Iterable[tuple[int, bytes]]] = stream_pages,
    ) -> None:
        self.last = start
        self._directory = directory
        self._checksum_of = checksum_of
        self._pages_of = pages_of
        self._pages = array("Q")  # without pages at the end that were never set
        self._total = _FLAG

    @property
    def matches(self) -> bool:
        """True if the pages give the checksum that LiteFS has recorded for the transaction `last`."""
        return self._total == self.last.checksum

    def read(self) -> list[Path]:
        """Read the database. Return the files of the transactions since the start, which have to be applied."""
        if self.last.size:
            # The WAL comes first: SQLite reuses it only after its pages are in the database file.
            in_wal = self._read_wal()
            for number, page in self._read_database():
                self._set(number, self._checksum_of(number, page))
            for number, checksum in in_wal.items():
                self._set(number, checksum)
        files: list[Path] = []
        while (file := self._file(self.last.txid + len(files) + 1)).exists():
            files.append(file)
        return files

    def advance(self, txid: int) -> None:
        """Apply the transactions up to this TXID."""
        while self.last.txid < txid:
            self.apply(self._file(self.last.txid + 1))

    def apply(self, file: Path) -> None:
        """Apply the next transaction."""
        transaction = Transaction.read(file)
        if transaction.txid != self.last.txid + 1:
            raise ValueError(f"{file} contains another transaction.")
        self.last = transaction
        while len(self._pages) > transaction.size:
            self._total ^= self._pages.pop()
        for number, page in self._pages_of(file):
            self._set(number, self._checksum_of(number, page))

    def _file(self, txid: int) -> Path:
        return self._directory / "ltx" / f"{txid:016x}-{txid:016x}.ltx"

    def _set(self, number: int, checksum: int) -> None:
        if 1 <= number <= self.last.size and number != _LOCK_BYTE // self.last.page_size + 1:
            if number > len(self._pages):
                self._pages.frombytes(bytes(8 * (number - len(self._pages))))
            self._total ^= self._pages[number - 1] ^ checksum
            self._pages[number - 1] = checksum

    def _read_database(self) -> Iterator[tuple[int, bytes]]:
        with suppress(FileNotFoundError), (self._directory / "database").open("rb", _READ_SIZE) as file:
            for number in range(1, self.last.size + 1):
                if len(page := file.read(self.last.page_size)) < self.last.page_size:
                    return
                yield number, page

    def _read_wal(self) -> dict[int, int]:
        """Return the checksums of the pages in the WAL up to `last`; none if the WAL has been reset since."""
        last, found = self.last, {}
        frame_size = _FRAME_HEADER_SIZE + last.page_size
        with suppress(FileNotFoundError), (self._directory / "wal").open("rb", _READ_SIZE) as file:
            if file.read(_WAL_HEADER_SIZE)[_SALTS_OFFSET : _SALTS_OFFSET + 8] != last.wal_salts:
                return {}
            for _ in range(_WAL_HEADER_SIZE, last.wal_end, frame_size):
                if len(frame := file.read(frame_size)) < frame_size:
                    return {}
                number = int.from_bytes(frame[:4])
                found[number] = self._checksum_of(number, frame[_FRAME_HEADER_SIZE:])
            if os.pread(file.fileno(), 8, _SALTS_OFFSET) == last.wal_salts:
                return found
        return {}


def read_transaction(directory: Path, txid: int) -> Transaction | None:
    """Return the transaction with this TXID; None if it has no file. Raise OSError, or ValueError if it is damaged."""
    file = LtxFiles(directory / "ltx").ending(txid)
    with suppress(FileNotFoundError):
        return Transaction.read(file) if file is not None else None
    return None
