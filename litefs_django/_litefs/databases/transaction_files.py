"""LiteFS's transaction files (LTX): their TXIDs, checksums and pages. Source: LiteFS v0.5.14, ltx v0.3."""

from __future__ import annotations

import os
import re
import struct
from bisect import bisect
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from litefs_django._litefs.databases import lz4, wal
from litefs_django._litefs.databases.positions import Position, Positions

# ltx.FormatFilename: first and last TXID.
_NAME = re.compile(r"[0-9a-f]{16}-[0-9a-f]{16}\.ltx")
_CHECKSUM_SIZE = 8
_PRE_APPLY_CHECKSUM_OFFSET = 40  # ltx.Header.PreApplyChecksum
_HEADER = struct.Struct(">4sIII")  # ltx.Header: magic, flags, page size, size of the database in pages
_WAL_PLACE = struct.Struct(">8xI36xqq8s")  # ltx.Header: page size; offset, size and salt of the frames in the WAL
_HEADER_SIZE = 100
_IS_COMPRESSED = 1  # ltx.HeaderFlagCompressLZ4
_MAX_STEPS = 200  # takes about as long as reading NAME-pos
_TRAILER_SIZE = 16  # ltx.Trailer: the checksums of the database after the transaction and of the file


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
        alone = self._directory / f"{txid:016x}-{txid:016x}.ltx"
        if alone.exists():
            return alone
        name = self._containing(txid)
        return self._directory / name if name and txids(name)[1] == txid else None

    def beginning(self, txid: int) -> Path | None:
        """Return the file whose first TXID this is."""
        name = self._containing(txid)
        return self._directory / name if name and txids(name)[0] == txid else None

    def _containing(self, txid: int) -> str | None:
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
    directory = f"{data_path}/dbs/{database}/ltx"
    for txid in range(earlier, earlier + _MAX_STEPS):
        if not os.access(f"{directory}/{txid + 1:016x}-{txid + 1:016x}.ltx", os.F_OK):
            return txid if is_end_of_wal(data_path, database, txid) else None
    return None


def is_end_of_wal(data_path: Path, database: str, txid: int) -> bool:
    """Return True if this transaction is the last commit in the primary's WAL; False if not, or if that is unknown."""
    directory = f"{data_path}/dbs/{database}"
    try:
        with (
            open(f"{directory}/ltx/{txid:016x}-{txid:016x}.ltx", "rb", buffering=0) as file,
            open(f"{directory}/wal", "rb", buffering=0) as log,
        ):
            page_size, offset, size, salt = _WAL_PLACE.unpack(file.read(_WAL_PLACE.size))
            frames = wal.count_frames(offset + size, page_size)
            # Read the salt last: SQLite may begin to overwrite the WAL during this check.
            return size > 0 and not wal.has_commit_after(log.fileno(), frames) and wal.read_salt(log.fileno()) == salt
    except (OSError, struct.error):
        return False


def all_ltx_files(data_path: Path) -> dict[str, LtxFiles]:
    """Return this node's transaction files by database name."""
    return {directory.parent.name: LtxFiles(directory) for directory in data_path.glob("dbs/*/ltx")}


def last_positions(data_path: Path) -> dict[str, Position]:
    """Return the position of each database as LiteFS reads it from its files when it starts. Raise OSError."""
    files = {name: ltx.ending(ltx.last) for name, ltx in all_ltx_files(data_path).items()}
    return {name: Position(txids(file.name)[1], checksum(file)) for name, file in files.items() if file is not None}


def last_write_time(data_path: Path, positions: Positions) -> float | None:
    """Return the Unix time at which this node got the last transaction; None if there is none."""
    files = [ltx_files(data_path, name).ending(position.txid) for name, position in positions.items()]
    with suppress(OSError):
        return max((file.stat().st_mtime for file in files if file is not None), default=None)
    return None


def history_contains(data_path: Path, database: str, position: Position) -> bool:
    """Return True if a transaction file of the database ends at this position."""
    file = ltx_files(data_path, database).ending(position.txid)
    with suppress(OSError):
        return file is not None and checksum(file) == position.checksum
    return False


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


def read_sizes(path: Path) -> tuple[int, int]:
    """Return the page size, and the size of the database in pages after the transaction. Raise OSError."""
    with path.open("rb") as file:
        _, _, page_size, size = _HEADER.unpack(file.read(_HEADER.size))
    return page_size, size


def stream_pages(path: Path) -> Iterator[tuple[int, bytes]]:
    """Yield number and content of each page in a file of any size. Raise OSError, or ValueError if it is damaged."""
    with path.open("rb") as file:
        _, flags, page_size, _ = _HEADER.unpack_from(file.read(_HEADER_SIZE).ljust(_HEADER_SIZE))
        blocks = lz4.decompress_blocks(file) if flags & _IS_COMPRESSED else iter(lambda: file.read(1 << 16), b"")
        rest, step = b"", 4 + page_size
        for block in blocks:
            content, at = rest + block, 0
            while content[at : at + 4] != bytes(4) and at + step <= len(content):
                yield int.from_bytes(content[at : at + 4]), content[at + 4 : at + step]
                at += step
            if (rest := content[at:]).startswith(bytes(4)):  # page number 0 ends the list
                return
    raise ValueError(f"{path} is incomplete.")
