"""Finds commits in SQLite's write-ahead log (https://sqlite.org/fileformat2.html#walformat).

`wal` is a descriptor of the file. A frame belongs to the log if it has the header's salt, and if its checksum continues
that of the frame before it. SQLite overwrites the file, so older frames can follow the last one.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path

_HEADER = struct.Struct(">I4xI4x8s8s")  # magic, page size, salt, checksum
_FRAME = struct.Struct(">4xI8s8s")  # size of the database if the frame is a commit, salt, checksum


def count_frames(size: int, page_size: int) -> int:
    """Return the number of frames in the first `size` bytes."""
    return (size - _HEADER.size) // (_FRAME.size + page_size)


def end_of_frames(wal: int, frames: int) -> int:
    """Return the size in bytes of the header and this number of frames. Return 0 if the file has no header."""
    header = read_header(wal)
    return _HEADER.size + frames * (_FRAME.size + _HEADER.unpack(header)[1]) if len(header) == _HEADER.size else 0


def read_header(wal: int) -> bytes:
    return os.pread(wal, _HEADER.size, 0)


def read_beginning(wal: int) -> bytes:
    """Return the log's header and the first frame's header. They distinguish two logs with the same salt."""
    return os.pread(wal, _HEADER.size + _FRAME.size, 0)


def read_salt(wal: int) -> bytes | None:
    """Return the salt, which changes each time SQLite begins to overwrite the file. None if the file is empty."""
    header = read_header(wal)
    return _HEADER.unpack(header)[2] if len(header) == _HEADER.size else None


def has_frame_after(wal: int, frames: int, header: bytes = b"") -> bool:
    """Return False if the log surely ends after this number of frames. Pass its `header` if you have just read it."""
    header = header or read_header(wal)
    if len(header) < _HEADER.size:
        return False
    _, page_size, salt, _ = _HEADER.unpack_from(header)
    return bool(os.pread(wal, 8, _HEADER.size + frames * (_FRAME.size + page_size) + 8) == salt)


def has_commit_after(wal: int, frames: int) -> bool:
    """Return True if a commit follows this number of frames, even if its last page is not written yet."""
    header = read_header(wal)
    if len(header) < _HEADER.size:
        return False
    magic, page_size, salt, previous = _HEADER.unpack(header)
    step = _FRAME.size + page_size
    offset = _HEADER.size + frames * step
    frame = os.pread(wal, step, offset)
    if len(frame) < step or frame[8:16] != salt:
        return False
    # The frames of a transaction that was rolled back have the same salt. The next commit breaks their checksums.
    previous = os.pread(wal, 8, offset - step + 16) if frames else previous
    words = struct.unpack(f"{'>' if magic & 1 else '<'}{2 + page_size // 4}I", frame[:8] + frame[_FRAME.size :])
    if len(previous) < 8 or checksum(words, *struct.unpack(">2I", previous)) != struct.unpack(">2I", frame[16:24]):
        return False
    while len(frame) >= _FRAME.size and frame[8:16] == salt:
        if _FRAME.unpack_from(frame)[0]:
            return True
        offset += step
        frame = os.pread(wal, _FRAME.size, offset)
    return False


def find_page(wal: int, number: int, end: int) -> bytes:
    """Return the last version of a page in the first `end` bytes; b"" if there is none."""
    page_size = _HEADER.unpack(read_header(wal))[1]
    for offset in reversed(range(_HEADER.size, end, _FRAME.size + page_size)):
        if int.from_bytes(os.pread(wal, 4, offset)) == number:
            return os.pread(wal, page_size, offset + _FRAME.size)
    return b""


def commit_sizes(wal: int) -> Iterator[int]:
    """Yield the number of frames in each transaction of a log that has never been overwritten."""
    header = read_header(wal)
    first = 0
    if len(header) == _HEADER.size:
        page_size = _HEADER.unpack(header)[1]
        for frame in range(count_frames(os.fstat(wal).st_size, page_size)):
            if any(os.pread(wal, 4, _HEADER.size + frame * (_FRAME.size + page_size) + 4)):
                yield frame + 1 - first
                first = frame + 1


def checksum(words: Sequence[int], first: int = 0, second: int = 0) -> tuple[int, int]:
    """Return the checksum of an even number of 32-bit words, continued from `first` and `second`."""
    for word, next_word in zip(words[::2], words[1::2], strict=True):
        first = (first + word + second) & 0xFFFFFFFF
        second = (second + next_word + first) & 0xFFFFFFFF
    return first, second


def leave_wal_mode(path: Path) -> None:
    """Turn off WAL mode in a database file that no process has open (https://sqlite.org/fileformat2.html, 1.3.3)."""
    with path.open("r+b") as file:
        file.seek(18)
        file.write(b"\x01\x01")
