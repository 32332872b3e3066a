"""A process that writes until it is killed: `python -m tests.support.killed_writer NAME [COMMITS [SIGNAL]]`.

It prints the name of each tag that was acknowledged. After COMMITS commits, it gets SIGKILL, or SIGNAL, in the middle
of the next one.
"""

import ctypes
import itertools
import mmap
import os
import signal
import sys
from pathlib import Path

_handlers: list[object] = []  # C has only their addresses


def die_at_wal_index(number: int = signal.SIGKILL) -> None:
    """Let this process get a signal when SQLite next writes to its shared memory: in a commit, after the WAL."""
    libc = ctypes.CDLL(None)
    _handlers.append(ctypes.CFUNCTYPE(None, ctypes.c_int)(lambda _: os.kill(os.getpid(), number)))
    libc.signal(signal.SIGSEGV, _handlers[-1])
    for line in Path("/proc/self/maps").read_text().splitlines():
        if line.endswith("-shm"):
            start, end = (int(address, 16) for address in line.split()[0].split("-"))
            libc.mprotect(ctypes.c_void_p(start), ctypes.c_size_t(end - start), mmap.PROT_READ)


def main(name: str, commits: str = "-1", signal_name: str = "SIGKILL") -> None:
    import django

    django.setup()
    from django.db import transaction

    from tests.support.project.models import Tag

    for number in itertools.count():
        with transaction.atomic():
            Tag.objects.create(name=f"{name}-{number}")
            if number == int(commits):
                die_at_wal_index(signal.Signals[signal_name])
        os.write(1, f"{name}-{number}\n".encode())


if __name__ == "__main__":
    main(*sys.argv[1:])
