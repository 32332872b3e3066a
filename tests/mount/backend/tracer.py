"""Kills a process at one of its system calls on a mount, with ptrace(2)."""

import ctypes
import os
import signal
import struct
import traceback
from collections.abc import Callable
from contextlib import suppress

_TRACE_ME, _CONTINUE_TO_CALL, _SET_OPTIONS, _GET_CALL = 0, 24, 0x4200, 0x420E
# Mark the stops at system calls; follow fork, vfork and exec; kill the processes if this one ends.
_OPTIONS = 0x1 | 0x2 | 0x4 | 0x10 | 0x100000
_ALL_CHILDREN = 0x40000000
_CALL = struct.Struct("=B31x6Q")  # struct ptrace_syscall_info: entry (1) or exit, and the arguments
_ENTRY = 1

_libc = ctypes.CDLL(None, use_errno=True)
_libc.ptrace.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]


def run_until(point: int, mount: str, prepare: Callable[[], object], work: Callable[[], object]) -> bool:
    """Run both functions in a child process. Return False if `work` has ended before the kill point of this number.

    There are two points for each system call on the mount: before it, and after it. In between two calls, SQLite writes
    to shared memory. Processes that `work` starts count too, and are killed with it.
    """
    child = os.fork()
    if not child:
        try:
            os.setsid()
            prepare()
            assert not _libc.ptrace(_TRACE_ME, 0, None, None), os.strerror(ctypes.get_errno())
            os.kill(os.getpid(), signal.SIGSTOP)
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.WIFSTOPPED(os.waitpid(child, 0)[1]), "the preparation has failed"
    _libc.ptrace(_SET_OPTIONS, child, None, _OPTIONS)
    _libc.ptrace(_CONTINUE_TO_CALL, child, None, None)
    is_on_mount: dict[int, bool] = {}
    while True:
        pid, status = os.waitpid(-1, _ALL_CHILDREN)
        if not os.WIFSTOPPED(status):
            if pid == child:
                assert status == 0, "the work has failed"
                return False
            continue
        number = os.WSTOPSIG(status)
        if number == signal.SIGTRAP | 0x80:
            call = ctypes.create_string_buffer(_CALL.size)
            _libc.ptrace(_GET_CALL, pid, _CALL.size, call)
            kind, *arguments = _CALL.unpack(call.raw)
            if kind == _ENTRY:
                is_on_mount[pid] = _refers_to(mount, pid, arguments)
            if is_on_mount.get(pid) and (point := point - 1) < 0:
                _kill(child)
                return True
        is_from_tracing = number & 0x7F in (signal.SIGTRAP, signal.SIGSTOP)
        _libc.ptrace(_CONTINUE_TO_CALL, pid, None, None if is_from_tracing else number)


def _refers_to(mount: str, pid: int, arguments: list[int]) -> bool:
    """Return True if the arguments contain a path on the mount, or a descriptor of a file there."""
    for descriptor in (arguments[0], arguments[4]):  # the fifth argument is that of mmap()
        with suppress(OSError):
            if descriptor < 1 << 16 and os.readlink(f"/proc/{pid}/fd/{descriptor}").startswith(mount):
                return True
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        for address in arguments[:2]:
            with suppress(OSError, OverflowError):
                if os.pread(memory.fileno(), len(os.fsencode(mount)), address) == os.fsencode(mount):
                    return True
    return False


def _kill(child: int) -> None:
    os.killpg(child, signal.SIGKILL)
    with suppress(ChildProcessError):
        while True:
            os.waitpid(-1, _ALL_CHILDREN)
