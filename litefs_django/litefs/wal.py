"""Finds commits in SQLite's write-ahead log (https://sqlite.org/fileformat2.html#walformat).

`wal` is a descriptor of the file. A frame belongs to the log if it has the header's salt, and if its checksum continues
that of the frame before it. SQLite overwrites the file, so older frames can follow the last one.
"""

import os
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path

_HEADER = struct.Struct(">I4xI4x8s8s")  # magic, page size, salt, checksum
HEADER_SIZE = _HEADER.size

# A frame consists of a header with these fields, and a page.
FRAME_PAGE_NUMBER = slice(0, 4)
_FRAME_DATABASE_SIZE = slice(4, 8)  # 0 unless the frame is a commit
FRAME_SALT = slice(8, 16)
_FRAME_CHECKSUM = slice(16, 24)
FRAME_HEADER_SIZE = 24

_CHECKSUM = struct.Struct(">2I")

# In a database's header: the file format's versions for writing and for reading, which are 2 in WAL mode.
_FORMAT_VERSIONS_OFFSET = 18


def frame_offset(frames: int, page_size: int) -> int:
    """Return the position in the file after this number of frames."""
    return HEADER_SIZE + frames * (FRAME_HEADER_SIZE + page_size)


def _read_field(wal: int, offset: int, field: slice) -> bytes:
    """Return a field of the frame that begins at `offset`."""
    return os.pread(wal, field.stop - field.start, offset + field.start)


def count_frames(size: int, page_size: int) -> int:
    """Return the number of frames in the first `size` bytes."""
    return (size - HEADER_SIZE) // (FRAME_HEADER_SIZE + page_size)


def end_of_frames(wal: int, frames: int) -> int:
    """Return the size in bytes of the header and this number of frames. Return 0 if the file has no header."""
    header = read_header(wal)
    if len(header) < HEADER_SIZE:
        return 0
    _, page_size, _, _ = _HEADER.unpack(header)
    return frame_offset(frames, page_size)


def read_header(wal: int) -> bytes:
    return os.pread(wal, HEADER_SIZE, 0)


def read_beginning(wal: int) -> bytes:
    """Return the log's header and the first frame's header. They distinguish two logs with the same salt."""
    return os.pread(wal, HEADER_SIZE + FRAME_HEADER_SIZE, 0)


def read_salt(wal: int) -> bytes | None:
    """Return the salt, which changes each time SQLite begins to overwrite the file. None if the file is empty."""
    header = read_header(wal)
    return _HEADER.unpack(header)[2] if len(header) == HEADER_SIZE else None


def has_frame_after(wal: int, frames: int, header: bytes = b"") -> bool:
    """Return False if the log surely ends after this number of frames. Pass its `header` if you have just read it."""
    header = header or read_header(wal)
    if len(header) < HEADER_SIZE:
        return False
    _, page_size, salt, _ = _HEADER.unpack_from(header)
    return bool(_read_field(wal, frame_offset(frames, page_size), FRAME_SALT) == salt)


def has_commit_after(wal: int, frames: int) -> bool:
    """Return True if a commit follows this number of frames, even if its last page is not written yet."""
    header = read_header(wal)
    if len(header) < HEADER_SIZE:
        return False
    magic, page_size, salt, previous_checksum = _HEADER.unpack(header)
    frame_size = FRAME_HEADER_SIZE + page_size
    offset = frame_offset(frames, page_size)
    frame = os.pread(wal, frame_size, offset)
    if len(frame) < frame_size or frame[FRAME_SALT] != salt:
        return False
    # The frames of a transaction that was rolled back have the same salt. The next commit breaks their checksums.
    if frames:
        previous_checksum = _read_field(wal, offset - frame_size, _FRAME_CHECKSUM)
    if not _continues_checksum(frame, previous_checksum, magic):
        return False
    while len(frame) >= FRAME_HEADER_SIZE and frame[FRAME_SALT] == salt:
        if int.from_bytes(frame[_FRAME_DATABASE_SIZE]) != 0:
            return True
        offset += frame_size
        frame = os.pread(wal, FRAME_HEADER_SIZE, offset)
    return False


def _continues_checksum(frame: bytes, previous: bytes, magic: int) -> bool:
    """Return True if the frame's checksum follows from the previous one. It covers two fields and the page."""
    if len(previous) < _CHECKSUM.size:
        return False
    content = frame[: FRAME_SALT.start] + frame[FRAME_HEADER_SIZE:]
    byte_order = ">" if magic & 1 else "<"
    words = struct.unpack(f"{byte_order}{len(content) // 4}I", content)
    return checksum(words, *_CHECKSUM.unpack(previous)) == _CHECKSUM.unpack(frame[_FRAME_CHECKSUM])


def find_page(wal: int, number: int, end: int) -> bytes:
    """Return the last version of a page in the first `end` bytes; b"" if there is none."""
    page_size = _HEADER.unpack(read_header(wal))[1]
    for offset in reversed(range(HEADER_SIZE, end, FRAME_HEADER_SIZE + page_size)):
        if int.from_bytes(_read_field(wal, offset, FRAME_PAGE_NUMBER)) == number:
            return os.pread(wal, page_size, offset + FRAME_HEADER_SIZE)
    return b""


def commit_sizes(wal: int) -> Iterator[int]:
    """Yield the number of frames in each transaction of a log that has never been overwritten."""
    header = read_header(wal)
    if len(header) < HEADER_SIZE:
        return
    _, page_size, _, _ = _HEADER.unpack(header)
    first = 0
    for frame in range(count_frames(os.fstat(wal).st_size, page_size)):
        database_size = _read_field(wal, frame_offset(frame, page_size), _FRAME_DATABASE_SIZE)
        if int.from_bytes(database_size) != 0:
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
        file.seek(_FORMAT_VERSIONS_OFFSET)
        file.write(b"\x01\x01")
