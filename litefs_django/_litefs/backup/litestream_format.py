"""Litestream's transaction files (LTX v0.5.1), so that `litestream restore` reads the backup.

LiteFS's files have an older version of the format, with other pages and checksums. Two fields of the header, which
Litestream ignores, contain LiteFS's checksums of the database:

- `node id`: the checksum after the last transaction
- `salts`: the checksum before the first one. If it is set, the WAL offset must not be 0.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from heapq import merge as merge_sorted
from itertools import accumulate

import lz4.block
import lz4.frame
from fastcrc import crc64

from litefs_django._litefs.databases.transaction_files import HEADER, MAGIC, PAGE_SIZES, Header, Page

_HAS_NO_CHECKSUMS = 2  # flag in the header

_PAGE_HEADER = struct.Struct(">IH")  # page number, flags
_END_OF_PAGES = bytes(_PAGE_HEADER.size)
# Each page is an LZ4 frame with one block: 7 bytes, the block's size, the block, 4 zeros, and a checksum of 4 bytes.
_FRAME_HEADER = struct.Struct("<7xI")
_FRAME_FOOTER_SIZE = 8
_IS_UNCOMPRESSED = 1 << 31
_CHECKSUM_FLAG = 1 << 63


class FormatError(Exception):
    """The content is not a whole transaction file."""


def parse_header(content: bytes) -> Header:
    """Read the first HEADER.size bytes of a file in the backup. Raise FormatError."""
    if len(content) < HEADER.size or not content.startswith(MAGIC):
        raise FormatError("it has no LTX header")
    _, _, page_size, size, first, last, time, _, _, _, before, after = HEADER.unpack_from(content)
    if page_size not in PAGE_SIZES:
        raise FormatError(f"its page size is {page_size}")
    return Header(page_size, size, first, last, time, int.from_bytes(before), after)


def encode(header: Header, pages: Iterable[Page]) -> Iterator[bytes]:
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
        0,
        1 if is_chained else 0,
        0,
        header.before.to_bytes(8) if is_chained else bytes(8),
        header.after,
    )
    yield content
    checksum, offset, index = crc64.go_iso(content), len(content), bytearray()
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


def decode(chunks: Iterable[bytes]) -> tuple[Header, Iterator[Page]]:
    """Return the header of a file in the backup, and its pages. Both raise FormatError, also after the last page."""
    stream = _Stream(chunks)
    start = stream.read(HEADER.size)
    header = parse_header(start)
    return header, _decode_pages(stream, header.page_size, crc64.go_iso(start))


def _decode_pages(stream: _Stream, page_size: int, checksum: int) -> Iterator[Page]:
    while (start := stream.read(_PAGE_HEADER.size)) != _END_OF_PAGES:
        (length,) = _FRAME_HEADER.unpack(stream.read(_FRAME_HEADER.size))
        page = stream.read(length & ~_IS_UNCOMPRESSED)
        stream.read(_FRAME_FOOTER_SIZE)
        if not length & _IS_UNCOMPRESSED:
            try:
                page = lz4.block.decompress(page, uncompressed_size=page_size)
            except lz4.block.LZ4BlockError as error:
                raise FormatError("a page cannot be decompressed") from error
        checksum = crc64.go_iso(page, crc64.go_iso(start, checksum))
        yield _PAGE_HEADER.unpack(start)[0], page
    rest = start + stream.read_all()
    checksum = crc64.go_iso(rest[:-8], checksum) | _CHECKSUM_FLAG
    if int.from_bytes(rest[-8:]) != checksum:
        raise FormatError("its checksum is wrong")


class _Stream:
    """Reads a number of bytes at a time from chunks of any size."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = iter(chunks)
        self._content = b""
        self._at = 0

    def read(self, size: int) -> bytes:
        while len(self._content) - self._at < size:
            chunk = next(self._chunks, None)
            if chunk is None:
                raise FormatError("it is incomplete")
            self._content, self._at = self._content[self._at :] + bytes(chunk), 0
        self._at += size
        return self._content[self._at - size : self._at]

    def read_all(self) -> bytes:
        return b"".join((self._content[self._at :], *map(bytes, self._chunks)))


def merge(files: Sequence[tuple[Header, Iterable[Page]]]) -> Iterator[Page]:
    """Merge the pages of consecutive files, oldest first."""
    # A database that shrinks loses its last pages, also if it grows again.
    sizes = list(accumulate((header.size for header, _ in reversed(files)), min))
    ranked = [_ranked(pages, rank, sizes[rank]) for rank, (_, pages) in enumerate(reversed(files))]
    previous = 0
    for number, _, page in merge_sorted(*ranked):
        if number != previous:
            yield number, page
        previous = number


def _ranked(pages: Iterable[Page], rank: int, size: int) -> Iterator[tuple[int, int, bytes]]:
    return ((number, rank, page) for number, page in pages if number <= size)
