"""Files in a backup's storage."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from litefs_django._litefs.backup import database_backup
from litefs_django._litefs.backup.restore import prove
from litefs_django._litefs.backup.store import BackupError, BackupStore, Conflict
from litefs_django._litefs.databases.transaction_files import Header, Page
from tests.backup.history import History, in_rollback_mode, restored

HEADER = Header(page_size=4096, size=5000, first=2, last=3, time=1_700_000_000_000, before=1 << 63, after=1 << 63)


@pytest.fixture
def store(tmp_path: Path) -> BackupStore:
    return BackupStore(f"file://{tmp_path}/store")


@pytest.mark.parametrize("count", [1, 4000])  # at once, and in parts
def test_failing_upload(store: BackupStore, tmp_path: Path, count: int) -> None:
    """Nothing appears when the pages cannot be read to the end."""

    def pages() -> Iterator[Page]:
        for number in range(1, count):
            yield number, random.randbytes(4096)
        (tmp_path / "missing").read_bytes()

    with pytest.raises(FileNotFoundError, match="missing"):
        store.write(0, HEADER, pages())
    assert not [path for path in (tmp_path / "store").rglob("*") if path.is_file()]


def test_file_of_another_node(store: BackupStore) -> None:
    store.write(0, HEADER, [(1, bytes(4096))])
    with pytest.raises(Conflict):
        store.write(0, HEADER, [(1, b"\1" * 4096)])
    (file,) = store.files(0)
    assert list(store.open(file)[1]) == [(1, bytes(4096))]


def test_mark_of_another_node(store: BackupStore) -> None:
    first = store.replace_mark("mark", b"first", None)
    assert first is not None
    assert store.replace_mark("mark", b"second", None) is None
    assert store.replace_mark("mark", b"second", first) is not None
    assert store.replace_mark("mark", b"third", first) is None


def test_large_files(store: BackupStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Merging reads files while it writes one in parts."""
    monkeypatch.setattr(database_backup, "_INTERVALS", {1: 0.0, 2: 0.0, 3: 0.0})
    history = History(tmp_path / "node", page_size=4096)
    history.commit({1: bytes(4096)})
    backup = history.backup(store)
    for _ in range(2):
        history.commit({1: bytes(4096)})
        history.commit({number: random.randbytes(4096) for number in range(1, 2500)})
    results = [backup.store_new() for _ in range(5)]
    assert results == [False, False, False, False, True]
    assert [(file.first, file.last) for file in store.files(0)] == [(2, 2), (3, 3), (4, 4), (5, 5)]
    backup.maintain()
    assert [file.size > 10_000_000 for file in store.files(3)] == [True]
    assert prove(store) == 5


def test_new_page_size(store: BackupStore, tmp_path: Path) -> None:
    """A database was deleted, and another one has its name."""
    history, begin = History(tmp_path / "node", page_size=4096), time.time() - 100
    history.commit({1: bytes(4096)}, at=begin)
    backup = history.backup(store)
    history.commit({}, size=0, at=begin + 1)
    history.page_size = 512
    history.commit({1: bytes(512)}, at=begin + 2)
    while not backup.store_new():
        pass
    backup.maintain()
    history.commit({1: b"\1" * 512}, at=begin + 3)
    assert backup.store_new()
    assert prove(store) == 4
    for number, state in enumerate(history.states):
        assert restored(store, tmp_path / "restored", begin + number) == in_rollback_mode(state)


def test_directory_that_cannot_be_made(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(BackupError, match=r"^file://"):
        BackupStore(f"file://{tmp_path}/file/store")


def test_missing_directory_when_reading(tmp_path: Path) -> None:
    with pytest.raises(BackupError, match="does not exist"):
        BackupStore(f"file://{tmp_path}/store", mkdir=False)
    assert not (tmp_path / "store").exists()


@pytest.mark.parametrize(("style", "host"), [("true", "s3.example"), ("false", "bucket.s3.example")])
def test_host_of_the_bucket(monkeypatch: pytest.MonkeyPatch, style: str, host: str) -> None:
    """No request is sent."""
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "of the tests")
    store: Any = BackupStore(f"s3://bucket/site?endpoint=https://s3.example&forcePathStyle={style}")
    assert store._store.config["endpoint"] == f"https://{host}"
