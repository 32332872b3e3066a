"""Lets a process sleep until another one changes a word in shared memory (futex(2))."""

import ctypes
import errno
import platform
import sys
import time
from typing import cast

from litefs_django.ipc.shared_words import WORD_SIZE
from litefs_django.system.file_lock import has_green_threads

# The number of the system call, on the architectures that LiteFS is built for. Both are little-endian.
_NUMBERS = {"x86_64": 202, "aarch64": 98}
_IS_64_BIT = sys.maxsize > 1 << 32
_NUMBER = _NUMBERS.get(platform.machine()) if _IS_64_BIT else None
_WAIT = 0
_WAKE = 1
_ALL = (1 << 31) - 1  # INT_MAX, as the number of sleepers to wake

# A Py_buffer has 11 fields, none larger than a pointer. The first one is the address of the memory.
_PyBuffer = ctypes.c_void_p * 11
_PYBUF_SIMPLE = 0
_Timespec = ctypes.c_long * 2
_system_call = ctypes.CDLL(None, use_errno=True).syscall
_system_call.argtypes = ctypes.c_long, ctypes.c_void_p, ctypes.c_long, ctypes.c_long, ctypes.c_void_p


class Futexes:
    """The words of `map_words`, which may be read-only. The kernel compares only the first four bytes of each."""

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
        if _NUMBER is not None and not has_green_threads():
            timeout = _Timespec(0, int(seconds * 1e9))
            result = _system_call(_NUMBER, self._address + WORD_SIZE * word, _WAIT, seen & 0xFFFF_FFFF, timeout)
            if result == 0 or ctypes.get_errno() in (errno.EAGAIN, errno.EINTR, errno.ETIMEDOUT):
                return
        time.sleep(seconds)

    def wake(self, word: int) -> None:
        if _NUMBER is not None:
            _system_call(_NUMBER, self._address + WORD_SIZE * word, _WAKE, _ALL, None)
