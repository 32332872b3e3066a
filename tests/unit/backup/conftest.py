import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from litefs_django.backup.store import BackupStore
from tests.unit.backup.simulation import Clock, MemoryStorage, Node, store_of
from tests.unit.backup.transactions import restored

Restore = Callable[..., bytes]


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    for name in ("time", "monotonic", "sleep"):
        monkeypatch.setattr(time, name, getattr(clock, name))
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    return clock


@pytest.fixture
def storage() -> MemoryStorage:
    return MemoryStorage()


@pytest.fixture
def store(storage: MemoryStorage) -> BackupStore:
    return store_of(storage)


@pytest.fixture
def node(clock: Clock, store: BackupStore, tmp_path: Path) -> Node:
    """A node that has stored its first snapshot."""
    node = Node(tmp_path / "first", store)
    node.write()
    return node


@pytest.fixture
def restore(store: BackupStore, tmp_path: Path) -> Restore:
    """Returns the database at a Unix time, or the newest state."""
    return lambda *arguments: restored(store, tmp_path / "restored", *arguments)
