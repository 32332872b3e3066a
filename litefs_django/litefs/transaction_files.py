"""LiteFS's transaction files (LTX): their TXIDs, checksums and pages. Source: LiteFS v0.5.14, ltx v0.3."""

import errno
import os
import re
import struct
from bisect import bisect
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

import lz4.frame

from litefs_django.litefs import wal
from litefs_django.litefs.positions import Position, Positions
from litefs_django.system.paths import exists

# ltx.FormatFilename: first and last TXID.
_NAME = re.compile(r"[0-9a-f]{16}-[0-9a-f]{16}\.ltx")
# ltx.Header: magic, flags, page size, size of the database in pages, first and last TXID, time in ms, checksum before,
# offset, size and salts of the frames in the WAL, node id; then zeros.
HEADER = struct.Struct(">4sIIIQQqQqq8sQ20x")
MAGIC = b"LTX1"
PAGE_SIZES = [1 << bits for bits in range(9, 17)]
_CHECKSUM_SIZE = 8
_PRE_APPLY_CHECKSUM_OFFSET = 40  # ltx.Header.PreApplyChecksum
_IS_COMPRESSED = 1  # ltx.HeaderFlagCompressLZ4
_MAX_STEPS = 200  # takes about as long as reading NAME-pos
_TRAILER_SIZE = 16  # ltx.Trailer: the checksums of the database after the transaction and of the file

Page = tuple[int, bytes]  # number and content


@dataclass(frozen=True, slots=True)
class Header:
    """The transactions `first` to `last`. `size` is that of the database after them, in pages.

    - `time`: Unix time of the last commit, in milliseconds
    - `before`, `after`: LiteFS's checksums of the database
    - `wal_end`, `wal_salts`: where the frames end in the primary's WAL, and its salts at that time
    """

    page_size: int
    size: int
    first: int
    last: int
    time: int
    before: int
    after: int
    wal_end: int = field(default=0, compare=False)
    wal_salts: bytes = field(default=b"", compare=False)


class LtxFiles:
    """The transaction files of one database.

    A busy node has tens of thousands of them, so the directory is listed only once, at the first use.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    @cached_property
    def _names(self) -> list[str]:
        """Sorted file names. Their TXIDs are contiguous, except for files that a new snapshot is about to replace."""
        try:
            names = os.listdir(self._directory)
        except FileNotFoundError:
            return []
        return sorted(name for name in names if _NAME.fullmatch(name))

    @property
    def last(self) -> int:
        """The last TXID, or 0 without files."""
        return txids(self._names[-1])[1] if self._names else 0

    def above(self, txid: int) -> Iterator[Path]:
        """Yield the files with transactions after this TXID, newest first."""
        for name in reversed(self._names):
            if txids(name)[1] <= txid:
                return
            yield self._directory / name

    def ending(self, txid: int) -> Path | None:
        """Return the file whose last TXID this is."""
        alone = self._directory / file_name(txid)
        if exists(alone):
            return alone
        name = self._containing(txid)
        return self._directory / name if name and txids(name)[1] == txid else None

    def beginning(self, txid: int) -> Path | None:
        """Return the file whose first TXID this is."""
        name = self._containing(txid)
        return self._directory / name if name and txids(name)[0] == txid else None

    def _containing(self, txid: int) -> str | None:
        # "g" sorts after each hexadecimal digit, so this finds the last file that begins at or before the TXID.
        index = bisect(self._names, f"{txid:016x}-g")
        return self._names[index - 1] if index else None


def ltx_files(data_path: Path, database: str) -> LtxFiles:
    """Return this node's transaction files of one database."""
    return LtxFiles(data_path / "dbs" / database / "ltx")


def find_last_txid(data_path: Path, database: str, earlier: int) -> int | None:
    """Return the last TXID on the primary, starting from an earlier one; None if that is impossible.

    It takes some microseconds. Reading LiteFS's file NAME-pos takes over a millisecond. A missing file proves nothing:
    LiteFS deletes its files by their times, and the clock may have been set back.
    """
    txid = follow_files(data_path, database, earlier)
    return txid if txid is not None and is_end_of_wal(data_path, database, txid) else None


def follow_files(data_path: Path, database: str, earlier: int) -> int | None:
    """Return the first TXID from `earlier` on whose successor has no file; None if it is far away."""
    for txid in range(earlier, earlier + _MAX_STEPS):
        if not has_file(data_path, database, txid + 1):
            return txid
    return None


def has_file(data_path: Path, database: str, txid: int) -> bool:
    return os.access(_file_path(data_path, database, txid), os.F_OK)


def _file_path(data_path: Path, database: str, txid: int) -> str:
    return f"{data_path}/dbs/{database}/ltx/{file_name(txid)}"


def read_wal_end(data_path: Path, database: str, txid: int) -> tuple[bytes, int] | None:
    """Return the salt of the primary's WAL, and its number of frames after this transaction; None if unknown."""
    try:
        with open(_file_path(data_path, database, txid), "rb", buffering=0) as file:
            _, _, page_size, *_, offset, size, salt, _ = HEADER.unpack(file.read(HEADER.size))
    except OSError, struct.error:
        return None
    return (salt, wal.count_frames(offset + size, page_size)) if size > 0 else None


def is_end_of_wal(data_path: Path, database: str, txid: int) -> bool:
    """Return True if this transaction is the last commit in the primary's WAL; False if not, or if that is unknown."""
    end = read_wal_end(data_path, database, txid)
    if end is None:
        return False
    salt, frames = end
    try:
        with open(f"{data_path}/dbs/{database}/wal", "rb", buffering=0) as log:
            # Read the salt last: SQLite may begin to overwrite the WAL during this check.
            return not wal.has_commit_after(log.fileno(), frames) and wal.read_salt(log.fileno()) == salt
    except OSError, struct.error:
        return False


def all_ltx_files(data_path: Path) -> dict[str, LtxFiles]:
    """Return this node's transaction files by database name. Raise OSError."""
    try:
        names = os.listdir(data_path / "dbs")  # Path.glob would hide errors
    except FileNotFoundError:
        return {}
    directories = {name: data_path / "dbs" / name / "ltx" for name in names}
    return {name: LtxFiles(directory) for name, directory in directories.items() if exists(directory)}


def last_positions(data_path: Path) -> dict[str, Position]:
    """Return the position of each database as LiteFS reads it from its files when it starts. Raise OSError."""
    positions = {}
    for name, files in all_ltx_files(data_path).items():
        file = files.ending(files.last)
        if file is not None:
            positions[name] = Position(files.last, checksum(file))
    return positions


def last_write_time(data_path: Path, positions: Positions) -> float | None:
    """Return the Unix time at which this node got the last transaction; None if there is none."""
    files = [ltx_files(data_path, name).ending(position.txid) for name, position in positions.items()]
    try:
        times = [file.stat().st_mtime for file in files if file is not None]
    except OSError:
        # LiteFS can delete a file at any time.
        return None
    return max(times, default=None)


def history_contains(data_path: Path, database: str, position: Position) -> bool:
    """Return True if a transaction file of the database ends at this position."""
    file = ltx_files(data_path, database).ending(position.txid)
    if file is None:
        return False
    try:
        return checksum(file) == position.checksum
    except OSError:
        # LiteFS can delete the file at any time.
        return False


def file_name(txid: int) -> str:
    """Return the name of the file that contains only this transaction."""
    return f"{txid:016x}-{txid:016x}.ltx"


def txids(name: str) -> tuple[int, int]:
    """Return the first and last TXID in a file name."""
    return int(name[:16], 16), int(name[17:33], 16)


def checksum(path: Path) -> str:
    """Return the checksum of the database after the transaction, as in a Position. Raise OSError."""
    with path.open("rb") as file:
        file.seek(-_TRAILER_SIZE, os.SEEK_END)
        return file.read(_CHECKSUM_SIZE).hex()


def checksum_before(path: Path) -> str:
    """Return the checksum of the database before the transaction. Raise OSError."""
    with path.open("rb") as file:
        file.seek(_PRE_APPLY_CHECKSUM_OFFSET)
        return file.read(_CHECKSUM_SIZE).hex()


def continues(content: bytes, position: Position) -> bool:
    """Return True if this LTX file can be applied to a database at this position."""
    _, _, _, _, first, _, _, before, *_ = HEADER.unpack_from(content)
    return _begins_at(position, first, before)


def _begins_at(position: Position, first: int, before: int) -> bool:
    """Return True if a file with these fields of Header follows the position without a gap, in the same history."""
    return Position(first - 1, f"{before:016x}") == position


def apply_transactions(files: LtxFiles, path: Path, begin: Position, end: Position) -> Position:
    """Write the transactions from `begin` to `end` into a plain database file, up to a gap. Return its new position."""
    reached = begin
    with path.open("r+b") as target:
        for file in reversed(list(files.above(begin.txid))):
            header = read_header(file)
            if header.last > end.txid or not _begins_at(reached, header.first, header.before):
                break
            for number, page in read_pages(file):
                target.seek((number - 1) * header.page_size)
                target.write(page)
            target.truncate(header.size * header.page_size)
            reached = Position(header.last, f"{header.after:016x}")
    return reached


def read_header(path: Path) -> Header:
    """Return the header, with the checksum at the end of the file. Raise OSError, with EIO if the file is damaged."""
    with path.open("rb") as file:
        content = file.read(HEADER.size + _TRAILER_SIZE)
        if len(content) < HEADER.size + _TRAILER_SIZE:
            raise as_damaged(path)
        file.seek(-_TRAILER_SIZE, os.SEEK_END)
        after = int.from_bytes(file.read(_CHECKSUM_SIZE))
    magic, _, page_size, size, first, last, time, before, offset, length, salts, _ = HEADER.unpack_from(content)
    if magic != MAGIC or (size and page_size not in PAGE_SIZES):
        raise as_damaged(path)
    return Header(page_size, size, first, last, time, before, after, offset + length, salts)


def read_pages(path: Path) -> Iterator[Page]:
    """Yield the pages of a file of any size, in ascending order. Raise OSError, with EIO if the file is damaged."""
    with path.open("rb") as file:
        try:
            _, flags, page_size, *_ = HEADER.unpack(file.read(HEADER.size))
            pages = lz4.frame.open(file, "rb") if flags & _IS_COMPRESSED else file
            while True:
                number = pages.read(4)
                # Page number 0 ends the list.
                if number == bytes(4):
                    return
                page = pages.read(page_size)
                if not number or len(page) < page_size:
                    raise EOFError
                yield int.from_bytes(number), page
        except (struct.error, EOFError, RuntimeError) as error:  # RuntimeError: of lz4.frame
            raise as_damaged(path) from error


def as_damaged(path: Path) -> OSError:
    return OSError(errno.EIO, "damaged transaction file", str(path))
