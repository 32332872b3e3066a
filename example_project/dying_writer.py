"""Posts a message, and is killed in the middle of its commit. `scenario.py` runs this in `manage.py shell`."""

import ctypes
import mmap
import os
import signal
from pathlib import Path

from django.contrib.auth.models import User
from django.db import transaction

from board.models import Message

_KILL = ctypes.CFUNCTYPE(None, ctypes.c_int)(lambda number: os.kill(os.getpid(), signal.SIGKILL))


def post_and_die(text: str) -> None:
    """Die at the worst moment: SQLite has written the commit, and is about to show it in its shared memory."""
    with transaction.atomic():
        Message.objects.create(author=User.objects.get(username="ada"), text=text)
        libc = ctypes.CDLL(None)
        libc.signal(signal.SIGSEGV, _KILL)
        for line in Path("/proc/self/maps").read_text().splitlines():
            if line.endswith("-shm"):
                start, end = (int(address, 16) for address in line.split()[0].split("-"))
                libc.mprotect(ctypes.c_void_p(start), ctypes.c_size_t(end - start), mmap.PROT_READ)
