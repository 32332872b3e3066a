"""Decompression of LZ4 frames. LiteFS compresses the pages of each transaction with LZ4.

Format: https://github.com/lz4/lz4/blob/dev/doc/lz4_Frame_format.md and lz4_Block_format.md. Checksums are not checked.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import BinaryIO

_MAGIC = 0x184D2204
_HAS_BLOCK_CHECKSUMS, _HAS_CONTENT_SIZE, _HAS_DICTIONARY = 0x10, 0x08, 0x01  # bits of the frame's flags
_UNCOMPRESSED = 1 << 31  # bit of a block's size
_MAX_BLOCK = 4 << 20
_WORD = struct.Struct("<I")


def _decompress_block(frame: bytes, at: int, end: int, content: bytearray) -> None:
    while at < end:
        token = frame[at]
        length, at = _length(frame, at + 1, token >> 4)
        content += frame[at : at + length]
        at += length
        if at >= end:  # the last sequence has no match
            return
        offset = frame[at] | frame[at + 1] << 8
        length, at = _length(frame, at + 2, token & 15)
        start, length = len(content) - offset, length + 4
        # A match can be longer than the content from `start` on. Then that content is repeated.
        match = content[start : start + length]
        content += (match * (length // len(match) + 1))[:length]


def _length(frame: bytes, at: int, length: int) -> tuple[int, int]:
    """Return a length, which further bytes may increase, and the position after them."""
    if length == 15:
        while frame[at] == 255:
            length, at = length + 255, at + 1
        length, at = length + frame[at], at + 1
    return length, at


def decompress_blocks(file: BinaryIO) -> Iterator[bytearray]:
    """Yield the content of the frame at the file's position, block by block. LiteFS's blocks are independent.

    Raise ValueError if the frame is damaged.
    """
    try:
        start = file.read(7)
        if _WORD.unpack_from(start)[0] != _MAGIC or start[4] & (_HAS_CONTENT_SIZE | _HAS_DICTIONARY):
            raise ValueError("The data is not an LZ4 frame of LiteFS.")
        while size := _WORD.unpack(file.read(_WORD.size))[0]:
            block, content = file.read(min(size & ~_UNCOMPRESSED, _MAX_BLOCK)), bytearray()
            if size & _UNCOMPRESSED:
                content += block
            else:
                _decompress_block(block, 0, len(block), content)
            file.read(4 if start[4] & _HAS_BLOCK_CHECKSUMS else 0)
            yield content
    except (struct.error, IndexError, ZeroDivisionError) as error:
        raise ValueError("The LZ4 frame is damaged.") from error
