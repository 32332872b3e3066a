"""Backups in format 2 with events that a running cluster cannot be made to have in a given second.

    python -m tests.released.format2_backups

This lets that release's backup code store generated transactions. The tests generate the same transactions again.

    snapshot/   20 seconds, with a snapshot that is taken while further transactions are stored
    lost/       19 seconds, of which a new primary has only the first four transactions; it writes in the seconds 30-35
"""

import os
import pickle
import subprocess
import sys
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from tests.released import RELEASES, frozen, unpack
from tests.unit.backup.transactions import PAGE_SIZE, Transactions, in_rollback_mode, split

PATH = frozen.DIRECTORY / "format2-backups.tar.xz"

_BEGIN = 1_798_000_000  # Unix time

# The database by Unix time.
States = dict[float, bytes]

# Takes over at TXID `first`. Stores the transactions until `copied`, takes a snapshot there, and meanwhile all others.
_STORE = """
import contextlib, dataclasses, pathlib, pickle, shutil, sys
from litefs_django._litefs.backup.database_backup import DatabaseBackup, Header, Owner
from litefs_django._litefs.backup.store import BackupStore

url, source, ltx, first, copied, states = pickle.load(sys.stdin.buffer)
ltx.mkdir()
files = sorted(source.iterdir())

def commit(until):
    for file in files[:until]:
        shutil.copy(file, ltx)

def store():
    while not backup.store_new():
        pass

@contextlib.contextmanager
def snapshot():
    txid = len(list(ltx.iterdir()))
    if txid == copied:
        commit(len(files))
        store()
    fields, pages = states[txid - 1]
    yield Header(**fields), iter(sorted(pages.items()))

commit(first)
backup = DatabaseBackup(BackupStore(url), ltx, Owner("a", "cluster", ltx.name), 1e9, snapshot)
backup.take_over()
store()
backup.maintain()
commit(copied or len(files))
store()
backup.needs_snapshot = bool(copied)
backup.maintain()
"""


def write(disk: Transactions, seconds: range) -> States:
    """Write a transaction in every other second. Return the state at the end of each."""
    states = {}
    for second in seconds:
        if second % 2 == 0:
            numbers = (1, 2 + second % 3) if disk.last else range(1, 5)
            choose = Random(second)
            pages = {number: choose.randbytes(8) * (PAGE_SIZE // 8) for number in numbers}
            disk.commit(pages, at=_BEGIN + second + 0.3)
        states[_BEGIN + second + 0.999] = in_rollback_mode(disk.states[-1])
    return states


def write_for_snapshot(directory: Path) -> tuple[Transactions, States]:
    disk = Transactions(directory / "ltx")
    return disk, write(disk, range(20))


def write_for_lost(directory: Path) -> tuple[Transactions, Transactions, States]:
    """Return the disks of the former and of the new primary, and the states of the site."""
    former = Transactions(directory / "former")
    states = write(former, range(19))
    new = former.copy(directory / "new", until=4)
    return former, new, states | write(new, range(30, 36))


def _store(package: Path, target: Path, disk: Transactions, first: int, copied: int = 0) -> None:
    states = []
    for header, state in zip(disk.headers, disk.states, strict=True):
        fields = {name: getattr(header, name) for name in ("page_size", "size", "last", "time", "after")}
        states.append((fields | {"first": 1, "before": 0}, split(state, PAGE_SIZE)))
    ltx = disk.directory.with_name(f"{disk.directory.name}-copy")
    arguments = pickle.dumps((f"file://{target}", disk.directory, ltx, first, copied, states))
    environment = {**os.environ, "PYTHONPATH": str(package)}
    subprocess.run([sys.executable, "-P", "-c", _STORE], input=arguments, env=environment, check=True)


def main() -> None:
    with TemporaryDirectory(prefix="frozen-") as name:
        directory = Path(name)
        package = unpack(RELEASES[1], directory / "package")
        disk, _ = write_for_snapshot(directory)
        _store(package, directory / "snapshot", disk, first=1, copied=4)
        former, new, _ = write_for_lost(directory)
        _store(package, directory / "lost", former, first=1)
        _store(package, directory / "lost", new, first=4)
        frozen.pack(PATH, directory, [directory / "snapshot", directory / "lost"])


if __name__ == "__main__":
    main()
