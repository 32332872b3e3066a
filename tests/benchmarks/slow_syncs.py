"""Makes each sync of this process and its children take as long as on a rented disk (seccomp_unotify(2)).

Linux stops a process that calls fsync() or fdatasync(), or writes to a file with O_DSYNC, and this program lets it
continue after a delay. So the syncs of different processes do not wait for each other, as on separate machines.

A write is examined only if it consists of sectors, but not of whole pages: stopping each page of a database would cost
too much. So one in 64 of the standby's writes is not delayed. A checkpoint's sync on the mount is delayed twice.
"""

import ctypes
import fcntl
import os
import platform
import select
import struct
import subprocess
import sys
import tempfile
import time
from collections import deque
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple


class _Calls(NamedTuple):
    """Numbers of system calls."""

    seccomp: int
    fsync: int
    fdatasync: int
    pwrite: int


_CALLS = {"x86_64": _Calls(317, 74, 75, 18), "aarch64": _Calls(277, 82, 83, 68)}

# From linux/filter.h and linux/seccomp.h.
_LOAD, _COPY_TO_X, _OR_X, _IF_EQUAL, _IF_ANY_BIT, _RETURN = 0x20, 0x07, 0x4C, 0x15, 0x45, 0x06
_NUMBER, _SIZE, _OFFSET = 0, 32, 40  # in seccomp_data
_ALLOW, _NOTIFY = 0x7FFF0000, 0x7FC00000
_SET_MODE_FILTER = 1
_FLAGS = 4 | 8 | 32  # SPEC_ALLOW, NEW_LISTENER and WAIT_KILLABLE_RECV
_RECEIVE, _SEND = 0xC0502100, 0xC0182101
_NOTIFICATION = struct.Struct("=QI4xi12xQ40x")  # id, thread, system call, first argument
_CONTINUE = struct.pack("=qiI", 0, 0, 1)


def measure_sync() -> float:
    """Return the median seconds in which a page is appended to a file in TMPDIR, and synced."""
    times = []
    with tempfile.TemporaryFile(buffering=0) as file:
        for _ in range(200):
            began = time.monotonic()
            file.write(bytes(4096))
            os.fsync(file.fileno())
            times.append(time.monotonic() - began)
    return median(times)


def slow_down_syncs(seconds: float) -> None:
    """Make syncs take about this long, until this process ends. Call this as root, before starting any thread."""
    delay = seconds - measure_sync()
    if delay <= 0:
        return
    listener = _install_filter()
    command = [sys.executable, __file__, str(listener), str(delay)]
    # The program ends when the pipe closes. The copy keeps that open as long as this process runs.
    server = subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[listener], start_new_session=True)
    assert server.stdin is not None
    os.dup(server.stdin.fileno())
    os.close(listener)


def _install_filter() -> int:
    """Return the descriptor that reports the calls."""
    calls = _CALLS[platform.machine()]
    # The two numbers in the middle are the instructions to skip if the condition is true, and if it is false.
    instructions = [
        (_LOAD, 0, 0, _NUMBER),
        (_IF_EQUAL, 8, 0, calls.fsync),
        (_IF_EQUAL, 7, 0, calls.fdatasync),
        (_IF_EQUAL, 0, 7, calls.pwrite),
        (_LOAD, 0, 0, _SIZE),
        (_COPY_TO_X, 0, 0, 0),
        (_LOAD, 0, 0, _OFFSET),
        (_OR_X, 0, 0, 0),
        (_IF_ANY_BIT, 2, 0, 512 - 1),
        (_IF_ANY_BIT, 0, 1, 4096 - 1),
        (_RETURN, 0, 0, _NOTIFY),
        (_RETURN, 0, 0, _ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *each) for each in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    listener: int = ctypes.CDLL(None, use_errno=True).syscall(calls.seccomp, _SET_MODE_FILTER, _FLAGS, program)
    if listener < 0:
        raise SystemExit(f"Syncs cannot be delayed ({os.strerror(ctypes.get_errno())}). Set LITEFS_BENCH_SYNC_MS=0.")
    return listener


def _serve(listener: int, delay: float) -> None:
    waiting: deque[tuple[float, int]] = deque()  # when each call continues, and its id
    while True:
        timeout = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        readable, _, _ = select.select([listener, sys.stdin], [], [], timeout)
        if sys.stdin in readable:
            return
        # Each step fails if the caller has died.
        with suppress(FileNotFoundError, ProcessLookupError):
            if readable:
                notification = fcntl.ioctl(listener, _RECEIVE, bytes(_NOTIFICATION.size))
                call_id, thread, number, descriptor = _NOTIFICATION.unpack(notification)
                if number != _CALLS[platform.machine()].pwrite or _syncs_writes(thread, descriptor):
                    waiting.append((time.monotonic() + delay, call_id))
                else:
                    _continue(listener, call_id)
            while waiting and waiting[0][0] <= time.monotonic():
                _continue(listener, waiting.popleft()[1])


def _syncs_writes(thread: int, descriptor: int) -> bool:
    try:
        words = Path(f"/proc/{thread}/fdinfo/{descriptor}").read_text().split()
    except OSError:  # the call will fail, too
        return False
    return bool(int(words[words.index("flags:") + 1], 8) & os.O_DSYNC)


def _continue(listener: int, call_id: int) -> None:
    fcntl.ioctl(listener, _SEND, struct.pack("=Q", call_id) + _CONTINUE)


if __name__ == "__main__":
    _serve(int(sys.argv[1]), float(sys.argv[2]))
