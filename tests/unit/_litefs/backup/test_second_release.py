"""Backups in format 2, which the code of that release writes here."""

from __future__ import annotations

import os
import pickle
import random
import subprocess
import sys
import time
from pathlib import Path

import pytest

from litefs_django._litefs.backup.catalog import Catalog
from litefs_django._litefs.backup.errors import NotInBackup
from litefs_django._litefs.backup.overview import overview
from litefs_django._litefs.backup.store import BackupStore
from tests.released import SECOND, unpack
from tests.unit._litefs.backup.simulation import Node
from tests.unit._litefs.backup.test_damage import flip
from tests.unit._litefs.backup.transactions import Transactions, in_rollback_mode, restored, split

BEGIN = int(time.time()) - 1000

# Takes over at TXID `first`. Stores the transactions until `copied`, takes a snapshot there, and meanwhile all others.
STORE = """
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


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack(SECOND, tmp_path_factory.mktemp("released"))


@pytest.fixture
def store(tmp_path: Path) -> BackupStore:
    return BackupStore(f"file://{tmp_path}/store")


def store_with(released: Path, store: BackupStore, disk: Transactions, first: int, copied: int = 0) -> None:
    states = [
        (
            {
                "page_size": 512,
                "size": it.size,
                "first": 1,
                "last": it.last,
                "time": it.time,
                "before": 0,
                "after": it.after,
            },
            split(state, 512),
        )
        for it, state in zip(disk.headers, disk.states, strict=True)
    ]
    ltx = disk.directory.with_name(f"old-{time.monotonic_ns()}")
    arguments = pickle.dumps((store.url, disk.directory, ltx, first, copied, states))
    environment = {**os.environ, "PYTHONPATH": str(released)}
    subprocess.run([sys.executable, "-P", "-c", STORE], input=arguments, env=environment, check=True)


def write(disk: Transactions, seconds: range) -> dict[float, bytes]:
    """Write a transaction in every other second. Return the state at the end of each."""
    states = {}
    for second in seconds:
        if second % 2 == 0:
            numbers = (1, 2 + second % 3) if disk.last else range(1, 5)
            disk.commit({number: random.randbytes(512) for number in numbers}, at=BEGIN + second + 0.3)
        states[BEGIN + second + 0.999] = in_rollback_mode(disk.states[-1])
    return states


def restore_all(store: BackupStore, states: dict[float, bytes], tmp_path: Path) -> dict[float, bytes]:
    return {at: restored(store, tmp_path / "restored", at) for at in states}


@pytest.mark.slow
def test_each_second(released: Path, store: BackupStore, tmp_path: Path) -> None:
    """Also during a snapshot, to which that release gives a later time. This code continues the backup."""
    disk = Transactions(tmp_path / "node/ltx")
    states = write(disk, range(20))
    store_with(released, store, disk, first=1, copied=4)
    assert restore_all(store, states, tmp_path) == states
    node = Node(tmp_path / "node", store, disk)
    states |= write(disk, range(20, 30))
    node.tick()
    node.stop()
    assert node.error is None
    assert restore_all(store, states, tmp_path) == states
    assert [(each.history.name, each.gaps) for each in overview(Catalog(store))] == [("0", [])]


def test_transactions_in_lost(released: Path, store: BackupStore, tmp_path: Path) -> None:
    disk = Transactions(tmp_path / "node/ltx")
    states = write(disk, range(19))
    store_with(released, store, disk, first=1)
    image = disk.copy(tmp_path / "image/ltx", until=4)
    later = write(image, range(30, 36))
    store_with(released, store, image, first=4)
    assert restore_all(store, states | later, tmp_path) == states | later
    assert [each.history.name.partition("/")[0] for each in overview(Catalog(store))] == ["0", "lost"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("at", [33, 37, 38])
def test_flipped_time(released: Path, store: BackupStore, tmp_path: Path, at: int) -> None:
    """The headers have no checksum of their own."""
    disk = Transactions(tmp_path / "node/ltx")
    states = write(disk, range(10))
    store_with(released, store, disk, first=1)
    for file in (tmp_path / "store/ltx/0").iterdir():
        whole = file.read_bytes()
        file.write_bytes(flip(at)(whole))
        for moment, state in states.items():
            try:
                assert restored(store, tmp_path / "restored", moment) == state
            except NotInBackup:
                continue
        file.write_bytes(whole)
