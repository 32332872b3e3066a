"""Frozen backups of format 2 (tests/released/format2_backups.py)."""

import math
import tarfile
from contextlib import suppress
from pathlib import Path

import pytest

from litefs_django.backup.catalog import Catalog
from litefs_django.backup.errors import NotInBackup
from litefs_django.backup.overview import overview
from litefs_django.backup.store import BackupStore
from tests.released import extract, format2_backups
from tests.released.format2_backups import States
from tests.unit.backup.simulation import Node
from tests.unit.backup.test_damage import flip
from tests.unit.backup.transactions import restored


def thaw(name: str, directory: Path) -> BackupStore:
    with tarfile.open(format2_backups.PATH) as archive:
        extract(archive, directory)
    return BackupStore(f"file://{directory}/{name}")


def restore_all(store: BackupStore, states: States, tmp_path: Path) -> States:
    return {at: restored(store, tmp_path / "restored", at) for at in states}


def test_each_second(tmp_path: Path) -> None:
    """Also during a snapshot, to which that release gives a later time. This code continues the backup."""
    store = thaw("snapshot", tmp_path)
    disk, states = format2_backups.write_for_snapshot(tmp_path / "node")
    assert restore_all(store, states, tmp_path) == states
    node = Node(tmp_path / "node", store, disk)
    node.keep = math.inf
    states |= format2_backups.write(disk, range(20, 30))
    node.tick()
    node.stop()
    assert node.error is None
    assert restore_all(store, states, tmp_path) == states
    assert [(each.history.name, each.gaps) for each in overview(Catalog(store))] == [("0", [])]


def test_transactions_in_lost(tmp_path: Path) -> None:
    store = thaw("lost", tmp_path)
    _, _, states = format2_backups.write_for_lost(tmp_path)
    assert restore_all(store, states, tmp_path) == states
    assert [each.history.name.partition("/")[0] for each in overview(Catalog(store))] == ["0", "lost"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("at", [33, 37, 38])
def test_flipped_time(tmp_path: Path, at: int) -> None:
    """The headers have no checksum of their own."""
    store = thaw("snapshot", tmp_path)
    _, states = format2_backups.write_for_snapshot(tmp_path / "node")
    for file in (tmp_path / "snapshot/ltx/0").iterdir():
        whole = file.read_bytes()
        file.write_bytes(flip(at)(whole))
        for moment, state in states.items():
            with suppress(NotInBackup):
                assert restored(store, tmp_path / "restored", moment) == state
        file.write_bytes(whole)
