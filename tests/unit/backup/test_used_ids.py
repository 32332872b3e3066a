"""A start from an earlier moment takes the used ids from what is left of the backup."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from litefs_django.backup.errors import BackupError
from litefs_django.backup.store import BackupStore
from litefs_django.db.used_ids.from_backup import carry_over_newest
from tests.support.plain import make_file, select
from tests.unit.backup.simulation import Clock, MemoryStorage, Node, refuse
from tests.unit.backup.transactions import PAGE_SIZE


@pytest.fixture
def copy(clock: Clock, store: BackupStore, tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    """The first of three states in the backup, whose last ids are 1, 2 and 3. A parameter adds states by size."""
    node = Node(tmp_path / "node", store)
    for last in (1, 2, 3):
        orders = f"CREATE TABLE orders (id INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO orders VALUES ({last})"
        content = make_file(tmp_path / str(last), before=f"PRAGMA page_size = {PAGE_SIZE}; {orders}").read_bytes()
        pages = [content[start : start + PAGE_SIZE] for start in range(0, len(content), PAGE_SIZE)]
        node.disk.commit(dict(enumerate(pages, 1)))
        node.wait(1, maintains=last == 1)
    for size in getattr(request, "param", ()):
        node.wait(5, maintains=False)
        node.disk.commit({1: pages[0]}, size)
        node.wait(1, maintains=False)
    node.stop()
    return tmp_path / "1"


@pytest.mark.parametrize(("is_damaged", "last"), [(False, 3), (True, 2)])
def test_the_last_readable_state_counts(
    copy: Path, store: BackupStore, storage: MemoryStorage, is_damaged: bool, last: int
) -> None:
    if is_damaged:
        storage.contents[store.files(0)[-1].path] = b"damaged"
    doubt = carry_over_newest(store, copy, copy.with_name("newest"))
    assert bool(doubt) == is_damaged
    assert select(copy, "SELECT seq FROM sqlite_sequence") == [last]
    assert select(copy, "SELECT id FROM orders") == [1]
    assert not list(copy.parent.glob("*newest*"))


def test_an_outage_is_an_error(copy: Path, store: BackupStore, storage: MemoryStorage) -> None:
    storage.fault = refuse()
    with pytest.raises(BackupError, match="refuses"):
        carry_over_newest(store, copy, copy.with_name("newest"))


@pytest.mark.parametrize("copy", [[0], [0, 1], [0, 1, 0, 1]], indirect=True)
def test_states_without_tables_are_skipped(copy: Path, store: BackupStore) -> None:
    assert carry_over_newest(store, copy, copy.with_name("newest")).endswith("may lack its last writes.")
    assert select(copy, "SELECT seq FROM sqlite_sequence") == [3]


def test_a_backup_without_tables(clock: Clock, store: BackupStore, tmp_path: Path) -> None:
    copy = make_file(tmp_path / "copy")
    with closing(sqlite3.connect(tmp_path / "empty")) as empty:
        empty.executescript(f"PRAGMA page_size = {PAGE_SIZE}; VACUUM")
    node = Node(tmp_path / "node", store)
    node.disk.commit({1: (tmp_path / "empty").read_bytes()})
    node.wait(2)
    node.stop()
    assert "No state with tables" in carry_over_newest(store, copy, copy.with_name("newest"))
