"""Files that processes share as memory. They consist of aligned 64-bit words, which are read and written atomically.

Such a file must never become shorter: a process that has mapped it would get SIGBUS.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import platform
import sys
import time
from pathlib import Path
from typing import cast

from litefs_django.system.file_lock import has_green_threads

WORD_SIZE = 8  # bytes

# The number of the system call futex(2), on the architectures that LiteFS is built for. Both are little-endian.
_FUTEX_NUMBERS = {"x86_64": 202, "aarch64": 98}
_IS_64_BIT = sys.maxsize > 1 << 32
_FUTEX_NUMBER = _FUTEX_NUMBERS.get(platform.machine()) if _IS_64_BIT else None
_FUTEX_WAIT = 0
_FUTEX_WAKE = 1
_ALL = (1 << 31) - 1  # INT_MAX, as the number of sleepers to wake

# A Py_buffer has 11 fields, none larger than a pointer. The first one is the address of the memory.
_PyBuffer = ctypes.c_void_p * 11
_PYBUF_SIMPLE = 0
_Timespec = ctypes.c_long * 2
_system_call = ctypes.CDLL(None, use_errno=True).syscall
_system_call.argtypes = ctypes.c_long, ctypes.c_void_p, ctypes.c_long, ctypes.c_long, ctypes.c_void_p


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


class Futexes:
    """Lets a process sleep until another one changes a word of `map_words`, which may be read-only.

    The kernel compares only the first four bytes of each word.
    """

    def __init__(self, words: memoryview) -> None:
        # ctypes' from_buffer() refuses a read-only mapping. So ask the buffer protocol for the address.
        view = _PyBuffer()
        ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(words.obj), view, _PYBUF_SIMPLE)
        self._address = cast("int", view[0])  # not NULL: a mapping is never empty
        ctypes.pythonapi.PyBuffer_Release(view)
        # The address is only valid while the mapping exists.
        self._words = words

    def wait(self, word: int, seen: int, seconds: float) -> None:
        """Sleep for less than a second, or until `wake`. Return at once if the word is no longer `seen`."""
        # With gevent or eventlet, the system call would stop all threads.
        if _FUTEX_NUMBER is not None and not has_green_threads():
            timeout = _Timespec(0, int(seconds * 1e9))
            result = _system_call(
                _FUTEX_NUMBER, self._address + WORD_SIZE * word, _FUTEX_WAIT, seen & 0xFFFF_FFFF, timeout
            )
            if result == 0 or ctypes.get_errno() in (errno.EAGAIN, errno.EINTR, errno.ETIMEDOUT):
                return
        time.sleep(seconds)

    def wake(self, word: int) -> None:
        if _FUTEX_NUMBER is not None:
            _system_call(_FUTEX_NUMBER, self._address + WORD_SIZE * word, _FUTEX_WAKE, _ALL, None)
