"""Litestream's transaction files (LTX v0.5.1), so that `litestream restore` reads the backup.

LiteFS's files have an older version of the format, with other pages and checksums. Two fields of the header, which
Litestream ignores, contain LiteFS's checksums of the database:

- `node id`: the checksum after the last transaction
- `salts`: the checksum before the first one. If it is set, the WAL offset must not be 0.
"""

from __future__ import annotations

import errno
import os
import struct
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from heapq import merge as merge_sorted
from itertools import accumulate
from pathlib import Path
from typing import BinaryIO

import lz4.block
import lz4.frame
from fastcrc import crc64

Page = tuple[int, bytes]  # number and content

# Magic, flags, page size, size of the database in pages, first and last TXID, time in ms, checksum before, WAL offset,
# WAL size, salts, node id; then zeros.
_HEADER = struct.Struct(">4sIIIQQqQqqQQ")
HEADER_SIZE = 100
_MAGIC = b"LTX1"
_IS_COMPRESSED = 1  # of LiteFS's files
_HAS_NO_CHECKSUMS = 2  # of Litestream's files

_PAGE_HEADER = struct.Struct(">IH")  # page number, flags
_END_OF_PAGES = bytes(_PAGE_HEADER.size)
# Each page is an LZ4 frame with one block: 7 bytes, the block's size, the block, 4 zeros, and a checksum of 4 bytes.
_FRAME_HEADER = struct.Struct("<7xI")
_FRAME_FOOTER_SIZE = 8
_IS_UNCOMPRESSED = 1 << 31
_TRAILER_SIZE = 16
_PAGE_SIZES = [1 << bits for bits in range(9, 17)]
_CHECKSUM_FLAG = 1 << 63


class FormatError(Exception):
    """The content is not a whole transaction file."""


@dataclass(frozen=True, slots=True)
class Header:
    """`size` is the size of the database in pages, `time` the Unix time of the last commit in milliseconds.

    `before` and `after` are LiteFS's checksums of the database before the first transaction and after the last.
    """

    page_size: int
    size: int
    first: int
    last: int
    time: int
    before: int
    after: int

    @classmethod
    def parse(cls, content: bytes) -> Header:
        """Read the first HEADER_SIZE bytes of a file in the backup. Raise FormatError."""
        if len(content) < HEADER_SIZE or not content.startswith(_MAGIC):
            raise FormatError("it has no LTX header")
        _, _, page_size, size, first, last, time, _, _, _, before, after = _HEADER.unpack_from(content)
        if page_size not in _PAGE_SIZES:
            raise FormatError(f"its page size is {page_size}")
        return cls(page_size, size, first, last, time, before, after)


def encode(header: Header, pages: Iterable[Page]) -> Iterator[bytes]:
    """Yield the content of a file with these pages, which are in ascending order."""
    is_chained = header.first > 1 and header.before
    content = _HEADER.pack(
        _MAGIC,
        _HAS_NO_CHECKSUMS,
        header.page_size,
        header.size,
        header.first,
        header.last,
        header.time,
        0,
        1 if is_chained else 0,
        0,
        header.before if is_chained else 0,
        header.after,
    ).ljust(HEADER_SIZE, b"\0")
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
    start = stream.read(HEADER_SIZE)
    header = Header.parse(start)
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


def read_litefs_header(path: Path) -> Header:
    """Return the header of one of LiteFS's files, and the checksum at its end. Raise OSError."""
    with path.open("rb") as file:
        content = file.read(HEADER_SIZE)
        file.seek(-_TRAILER_SIZE, os.SEEK_END)
        after = int.from_bytes(file.read(8))
    _, _, page_size, size, first, last, time, before, *_ = _HEADER.unpack_from(content)
    return Header(page_size, size, first, last, time, before, after)


def read_litefs_pages(path: Path) -> Iterator[Page]:
    """Yield the pages of one of LiteFS's files, which are in ascending order. Raise OSError."""
    with path.open("rb") as file:
        _, flags, page_size, *_ = _HEADER.unpack_from(file.read(HEADER_SIZE))
        pages: BinaryIO = lz4.frame.open(file, "rb") if flags & _IS_COMPRESSED else file
        try:
            # Page number 0 ends the list.
            while (start := pages.read(4)) != bytes(4):
                page = pages.read(page_size)
                if len(page) < page_size:
                    raise EOFError
                yield int.from_bytes(start), page
        except (EOFError, RuntimeError) as error:  # of lz4.frame
            raise OSError(errno.EIO, "damaged transaction file", str(path)) from error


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
