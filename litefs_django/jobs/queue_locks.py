"""Keeps two litefs_workers from serving one queue: each would take the other's running task for interrupted.

Each queue has a byte in a file in RUN_PATH, so a worker for "*" can lock all that it does not exclude. The locks are
shared, because the file may belong to another user. A worker takes its own before it looks for those of others.
"""

import fcntl
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

from django.core.management.base import CommandError

from litefs_django.ipc.node_file import name_digest

_BYTES = 2**62
_FLOCK = struct.Struct("hhqqi4x")  # type, whence, start, length, pid


@contextmanager
def locked_queues(run_path: Path, backend: str, queues: str, excluded: str) -> Iterator[None]:
    """Hold the locks of these comma-separated queues. Raise CommandError if another process has one of them."""
    run_path.mkdir(mode=0o700, parents=True, exist_ok=True)
    path = run_path / f"queues-{name_digest(backend):x}"
    descriptor = os.open(path, os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW, 0o644)
    try:
        for start, length in _ranges(queues.split(","), excluded.split(",")):
            fcntl.lockf(descriptor, fcntl.LOCK_SH, length, start)
            found = fcntl.fcntl(descriptor, fcntl.F_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, start, length, 0))
            if _FLOCK.unpack(found)[0] != fcntl.F_UNLCK:
                raise CommandError(
                    f"Another litefs_worker runs for a queue of --queue-name {queues}. A second one would take its "
                    "running task for interrupted. Stop that worker first, or choose other queues."
                )
        yield
    finally:
        os.close(descriptor)


def _ranges(queues: list[str], excluded: list[str]) -> list[tuple[int, int]]:
    """Return the start and the length of each range of bytes."""
    if "*" not in queues:
        return [(name_digest(queue) % _BYTES, 1) for queue in queues]
    gaps = sorted(name_digest(queue) % _BYTES for queue in excluded)
    return [(left + 1, right - left - 1) for left, right in pairwise([-1, *gaps, _BYTES]) if right > left + 1]
