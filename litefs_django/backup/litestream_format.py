"""Litestream's transaction files (LTX v0.5.1), so that `litestream restore` reads the backup.

LiteFS's files have an older version of the format, with other pages and checksums. Two fields of the header, which
Litestream ignores, contain LiteFS's checksums of the database:

- `node id`: the checksum after the last transaction
- `salts`: the checksum before the first one. If it is set, the WAL offset must not be 0.

The last 20 bytes of the header, which Litestream ignores as well, contain the other fields of StoredHeader and a CRC-32
of the header: a restore reads only the header of most files.
"""

import struct
import zlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from heapq import merge as merge_sorted
from itertools import accumulate

import lz4.block
import lz4.frame
from fastcrc import crc64

from litefs_django.litefs.transaction_files import HEADER, MAGIC, PAGE_SIZES, Header, Page

SECOND = 1000  # all times in a backup are Unix times in milliseconds
MAX_SKEW = 60 * SECOND  # of two clocks that are both considered right

_HAS_NO_CHECKSUMS = 2  # flag in the header
_EXTENSION = struct.Struct(">qI?3x")  # before the CRC-32
_EXTENSION_AT = HEADER.size - _EXTENSION.size - 4

_PAGE_HEADER = struct.Struct(">IH")  # page number, flags
_END_OF_PAGES = bytes(_PAGE_HEADER.size)
# Each page is an LZ4 frame with one block: 7 bytes, the block's size, the block, 4 zeros, and a checksum of 4 bytes.
_BLOCK_SIZE = struct.Struct(f"<{_PAGE_HEADER.size + 7}xI")
_FRAME_FOOTER_SIZE = 8
_IS_UNCOMPRESSED = 1 << 31
_CHECKSUM_FLAG = 1 << 63
_OVERHEAD = 64  # bytes for each page at most, including its entry in the index


class FormatError(Exception):
    """The content is not a whole transaction file."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredHeader(Header):
    """The header of a file in the backup.

    - `begin`: the time of the first transaction; 0 if it is unknown
    - `epoch`: the number of the owner that has written the file
    - `ends_second`: True if no transaction follows in the second of the last one

    The other fields are not stored. Only old_formats.py sets them to False.

    - `is_begin_exact`: False if `begin` is rounded down to a second
    - `has_checksum`: False if only the checksum of the whole file covers the header
    - `is_end_recorded`: False if the owner did not record until when its last transaction was the newest
    """

    begin: int = 0
    epoch: int = 0
    ends_second: bool = False
    is_begin_exact: bool = True
    has_checksum: bool = True
    is_end_recorded: bool = True

    @property
    def until(self) -> int:
        """The time until which, by this file alone, its last transaction was the newest."""
        return self.time // SECOND * SECOND + SECOND - 1 if self.ends_second else self.time


def max_size(pages: int, page_size: int) -> int:
    """Return the size in bytes that a file with this many pages does not exceed."""
    return 2 * HEADER.size + pages * (page_size + _OVERHEAD)


def parse_header(content: bytes) -> StoredHeader:
    """Read the first HEADER.size bytes of a file in the backup. Raise FormatError."""
    if len(content) < HEADER.size or not content.startswith(MAGIC):
        raise FormatError("it has no LTX header")
    _, _, page_size, size, first, last, time, _, _, _, before, after = HEADER.unpack_from(content)
    if page_size not in PAGE_SIZES:
        raise FormatError(f"its page size is {page_size}")
    if any(content[_EXTENSION_AT : HEADER.size]) and content[: HEADER.size] != _with_crc(content[: HEADER.size - 4]):
        raise FormatError("the checksum of its header is wrong")
    begin, epoch, ends_second = _EXTENSION.unpack_from(content, _EXTENSION_AT)
    fields = page_size, size, first, last, time, int.from_bytes(before), after
    return StoredHeader(*fields, begin=begin, epoch=epoch, ends_second=ends_second)


def _with_crc(content: bytes) -> bytes:
    return content + zlib.crc32(content).to_bytes(4)


def encode(header: StoredHeader, pages: Iterable[Page]) -> Iterator[bytes]:
    """Yield the content of a file with these pages, which are in ascending order."""
    is_chained = header.first > 1 and header.before
    content = HEADER.pack(
        MAGIC,
        _HAS_NO_CHECKSUMS,
        header.page_size,
        header.size,
        header.first,
        header.last,
        header.time,
        0,  # Litestream's checksum before the first transaction
        1 if is_chained else 0,  # WAL offset
        0,  # WAL size
        header.before.to_bytes(8) if is_chained else bytes(8),  # salts
        header.after,  # node id
    )
    content = _with_crc(content[:_EXTENSION_AT] + _EXTENSION.pack(header.begin, header.epoch, header.ends_second))
    yield content
    checksum = crc64.go_iso(content)
    offset = len(content)
    index = bytearray()
    for number, page in pages:
        start = _PAGE_HEADER.pack(number, 0)
        frame = lz4.frame.compress(page, content_checksum=True, store_size=False)
        yield start + frame
        checksum = crc64.go_iso(page, crc64.go_iso(start, checksum))
        length = len(start) + len(frame)
        index += _varint(number) + _varint(offset) + _varint(length)
        offset += length
    index += b"\0"
    # The last eight bytes are the database's checksum, which these files do not have.
    end = _END_OF_PAGES + index + len(index).to_bytes(8) + bytes(8)
    yield end + (crc64.go_iso(end, checksum) | _CHECKSUM_FLAG).to_bytes(8)


def _varint(number: int) -> bytes:
    content = bytearray()
    while number > 127:
        content.append(number & 127 | 128)
        number >>= 7
    content.append(number)
    return bytes(content)


def decode(chunks: Iterable[bytes]) -> tuple[StoredHeader, Iterator[Page]]:
    """Return the header of a file in the backup, and its pages. Both raise FormatError, also after the last page."""
    rest = iter(chunks)
    content = _filled(b"", rest, HEADER.size)
    header = parse_header(content)
    return header, _decode_pages(content, rest, header.page_size)


def _filled(content: bytes, chunks: Iterator[bytes], size: int) -> bytes:
    """Add chunks until the content has `size` bytes, or none are left."""
    while len(content) < size:
        chunk = next(chunks, None)
        if chunk is None:
            break
        content += chunk
    return content


def _decode_pages(content: bytes, chunks: Iterator[bytes], page_size: int) -> Iterator[Page]:
    """Yield the pages, then check the file's checksum. A restore spends most of its time in this loop."""
    crc = crc64.go_iso
    decompress = lz4.block.decompress
    longest = page_size + _OVERHEAD
    checksum = crc(content[: HEADER.size])
    at = HEADER.size
    try:
        while True:
            if len(content) - at < longest:
                content = _filled(content[at:], chunks, longest)
                at = 0
            start = content[at : at + _PAGE_HEADER.size]
            if start == _END_OF_PAGES:
                break
            (length,) = _BLOCK_SIZE.unpack_from(content, at)
            block = at + _BLOCK_SIZE.size
            end = block + (length & ~_IS_UNCOMPRESSED)
            page = content[block:end] if length & _IS_UNCOMPRESSED else decompress(content[block:end], page_size)
            if len(page) != page_size:
                raise FormatError("a page is incomplete")
            checksum = crc(page, crc(start, checksum))
            at = end + _FRAME_FOOTER_SIZE
            yield int.from_bytes(start[:4]), page
    except struct.error as error:
        raise FormatError("it is incomplete") from error
    except lz4.block.LZ4BlockError as error:
        raise FormatError("a page cannot be decompressed") from error
    # The checksum covers all that is left, except for the last eight bytes, which contain it.
    rest = content[at:]
    for chunk in chunks:  # in a damaged file, this can be most of it
        checksum = crc(rest[:-8], checksum)
        rest = rest[-8:] + chunk
    if int.from_bytes(rest[-8:]) != crc(rest[:-8], checksum) | _CHECKSUM_FLAG:
        raise FormatError("its checksum is wrong")


def merge(files: Sequence[tuple[Header, Iterable[Page]]]) -> Iterator[Page]:
    """Merge the pages of consecutive files, oldest first."""
    # A database that shrinks loses its last pages, also if it grows again.
    sizes = list(accumulate((header.size for header, _ in reversed(files)), min))
    # The newest file has the rank 0, so its version of a page sorts first, and the others are skipped.
    ranked = [_ranked(pages, rank, sizes[rank]) for rank, (_, pages) in enumerate(reversed(files))]
    previous = 0
    for number, _, page in merge_sorted(*ranked):
        if number != previous:
            yield number, page
        previous = number


def _ranked(pages: Iterable[Page], rank: int, size: int) -> Iterator[tuple[int, int, bytes]]:
    return ((number, rank, page) for number, page in pages if number <= size)
