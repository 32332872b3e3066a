"""A program that makes Linux write back and evict the cached pages of one node's databases, until it is killed.

Arguments: MOUNT_PATH, DATA_PATH and a seed. Linux may do both at any time, but rarely does during a test.
"""

import os
import random
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from tests.support.disks import write_back


def wait_for_change(paths: Sequence[Path], timeout: float) -> bool:
    """Return True within about a millisecond after one of these files or directories has changed."""

    def changed_at(path: Path) -> int | None:
        with suppress(OSError):  # it may not exist yet
            return path.stat().st_mtime_ns
        return None

    before = list(map(changed_at, paths))
    deadline = time.monotonic() + timeout
    while list(map(changed_at, paths)) == before:
        if time.monotonic() > deadline:
            return False
        time.sleep(0.0005)
    return True


def disturb(mount: Path, data: Path, chance: random.Random) -> None:
    files = [*mount.glob("*.sqlite3"), *mount.glob("*-wal"), *data.glob("dbs/*/database")]
    # Only the -shm files are written through memory, so only they have dirty pages on the mount.
    files += 4 * list(mount.glob("*-shm"))
    if not files:
        return
    path = chance.choice(files)
    with path.open("rb", buffering=0) as file:
        if path.name.endswith("-shm"):
            # LiteFS changes this file just after the database.
            wait_for_change([data / "dbs" / path.name.removesuffix("-shm") / "database"], 0.1)
            time.sleep(chance.uniform(0, 0.001))
        write_back(file.fileno())
        if chance.random() < 0.5:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def main(mount: str, data: str, seed: str) -> None:
    chance = random.Random(seed)
    while True:
        time.sleep(chance.uniform(0, 0.1))
        with suppress(OSError):  # LiteFS may be down, or the database deleted
            disturb(Path(mount), Path(data), chance)


if __name__ == "__main__":
    main(*sys.argv[1:])
