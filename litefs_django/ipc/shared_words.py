"""Files that processes share as memory. They consist of aligned 64-bit words, which are read and written atomically.

Such a file must never become shorter: a process that has mapped it would get SIGBUS.
"""

import mmap
import os
from pathlib import Path

WORD_SIZE = 8  # bytes


def write_words(path: Path, content: bytes | memoryview, mode: int) -> None:
    """Create or overwrite the file, with these permissions whatever the umask is. Raise OSError."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, mode)
    try:
        os.fchmod(descriptor, mode)
        os.write(descriptor, content)
    finally:
        os.close(descriptor)


def map_words(path: Path, count: int = 0, *, is_writable: bool) -> memoryview:
    """Map the first `count` words, or all. Raise OSError, or ValueError if the file is empty or too short."""
    access = mmap.ACCESS_WRITE if is_writable else mmap.ACCESS_READ
    with path.open("r+b" if is_writable else "rb") as file:
        return memoryview(mmap.mmap(file.fileno(), count * WORD_SIZE, access=access)).cast("Q")


def private_words(count: int) -> memoryview:
    """Return words that are 0, and that no other process sees."""
    return memoryview(bytearray(count * WORD_SIZE)).cast("Q")
