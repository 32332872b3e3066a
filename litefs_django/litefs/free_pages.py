"""The free pages of a database (https://sqlite.org/fileformat2.html, "The Freelist"), and how to cut them off.

LiteFS fails in a commit of SQLite that shrinks a database, but it applies a transaction file that does.
"""

import errno
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from litefs_django.litefs import wal
from litefs_django.litefs.page_checksums import EMPTY, lock_page, page_checksum
from litefs_django.litefs.positions import Position
from litefs_django.litefs.transaction_files import HEADER, MAGIC, Header, LtxFiles, read_header

_SIZES = struct.Struct(">III")  # in the first page: the number of pages, the first trunk page, the number of free pages
_SIZES_OFFSET = 28
_RESERVED_OFFSET = 20  # of the number of bytes that each page leaves unused
_MUCH_SPACE = 10_000_000  # unused bytes from which litefs_shrink is suggested


@dataclass(frozen=True, slots=True)
class Space:
    """The bytes of a database, and those of them in free pages."""

    size: int
    unused: int

    @property
    def is_worth_shrinking(self) -> bool:
        return self.unused >= max(_MUCH_SPACE, self.size / 10)


def read_space(directory: Path) -> Space | None:
    """Return the space of the database in DATA_PATH/dbs/NAME, without a lock; None if it cannot be read."""
    files = LtxFiles(directory / "ltx")
    try:
        file = files.ending(files.last)
        if file is None:
            return None
        last = read_header(file)
        _, _, free = _SIZES.unpack_from(_read_first_page(directory, last), _SIZES_OFFSET)
    except OSError, struct.error:
        # LiteFS can delete or empty each of these files at any time.
        return None
    return Space(last.size * last.page_size, free * last.page_size)


def _read_first_page(directory: Path, last: Header) -> bytes:
    """Return the page after the transaction `last`: from the WAL if there is one that has it."""
    page = b""
    with suppress(FileNotFoundError), (directory / "wal").open("rb", buffering=0) as log:
        if wal.read_salt(log.fileno()) == last.wal_salts:
            page = wal.find_page(log.fileno(), 1, last.wal_end)
    if page:
        return page
    with (directory / "database").open("rb") as database:
        return database.read(last.page_size)


def append(path: Path, page_size: int, pages: int) -> None:
    """Extend a plain file that has no free pages to this number of pages. The new ones take hardly any disk space."""
    with path.open("r+b") as file:
        first = file.read(page_size)
        used, _, free = _SIZES.unpack_from(first, _SIZES_OFFSET)
        assert not free, "VACUUM leaves no free pages"
        numbers = [number for number in range(used + 1, pages + 1) if number != lock_page(page_size)]
        # A trunk page lists other free pages, its leaves. Two of its 4-byte slots are its header, and SQLite leaves six
        # unused.
        slots = (page_size - first[_RESERVED_OFFSET]) // 4
        leaves_per_trunk = slots - 2 - 6
        step = 1 + leaves_per_trunk
        for start in range(0, len(numbers), step):
            trunk, *leaves = numbers[start : start + step]
            following = numbers[start + step] if start + step < len(numbers) else 0
            file.seek((trunk - 1) * page_size)
            file.write(struct.pack(f">{len(leaves) + 2}I", following, len(leaves), *leaves))
        file.truncate(pages * page_size)
        file.seek(_SIZES_OFFSET)
        file.write(_SIZES.pack(pages, numbers[0], len(numbers)))


def cut_off(path: Path, page_size: int, used: int, position: Position, step: Callable[[int, int], None]) -> bytes:
    """Return the transaction file that removes what `append` has added to a file of `used` pages.

    `path` is LiteFS's file at this position. Raise OSError unless its checksum shows that: a transaction with a wrong
    checksum would stop LiteFS for good.
    """
    kept = removed = 0
    with path.open("rb") as file:
        first = file.read(page_size)
        pages, _, free = _SIZES.unpack_from(first, _SIZES_OFFSET)
        for number in range(2, pages + 1):
            page = file.read(page_size)
            checksum = 0 if number == lock_page(page_size) else page_checksum(number, page)
            if number <= used:
                kept ^= checksum
            else:
                removed ^= checksum
            step(number - 1, pages)
    before = EMPTY | (page_checksum(1, first) ^ kept ^ removed)
    expected_free = pages - used
    if used < lock_page(page_size) <= pages:
        expected_free -= 1
    if before != int(position.checksum, 16) or free != expected_free:
        raise OSError(errno.EIO, f"does not have the expected content at {position}", str(path))
    first = first[:_SIZES_OFFSET] + _SIZES.pack(used, 0, 0) + first[_SIZES_OFFSET + _SIZES.size :]
    txid = position.txid + 1
    after = EMPTY | (page_checksum(1, first) ^ kept)
    milliseconds = time.time_ns() // 10**6
    header = HEADER.pack(MAGIC, 0, page_size, used, txid, txid, milliseconds, before, 0, 0, b"", 0)
    # Each page follows its number, and the number 0 ends the list.
    content = header + (1).to_bytes(4) + first + (0).to_bytes(4) + after.to_bytes(8)
    # The file ends with its own CRC. `page_checksum` computes that if the first four bytes serve as the page's number.
    file_checksum = EMPTY | page_checksum(int.from_bytes(content[:4]), content[4:])
    return content + file_checksum.to_bytes(8)
