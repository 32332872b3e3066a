"""The backup of one database while its primary changes, files are lost, and uploads arrive late."""

from __future__ import annotations

import random
import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import pytest

from litefs_django._litefs.backup import database_backup
from litefs_django._litefs.backup.database_backup import BackupOwner, DatabaseBackup
from litefs_django._litefs.backup.overview import overview
from litefs_django._litefs.backup.restore import NotInBackup, plan, prove, restore
from litefs_django._litefs.backup.store import SNAPSHOTS, BackupError, BackupStore, Conflict, StoredFile
from tests.backup.history import PAGE_SIZE, History, in_rollback_mode, restored

SECOND = 1.0
BEGIN = time.time() - 50_000


@pytest.fixture
def store(tmp_path: Path) -> BackupStore:
    return BackupStore(f"file://{tmp_path}/store")


@pytest.fixture
def first(tmp_path: Path) -> History:
    """A node with ten transactions, one a second."""
    history = History(tmp_path / "first")
    write(history, 10)
    return history


@pytest.fixture(autouse=True)
def merge_always(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(database_backup, "_INTERVALS", {1: 0.0, 2: 0.0, 3: 0.0})
    monkeypatch.setattr(database_backup, "_SECOND", 10**15)


def write(history: History, count: int, seed: int = 0) -> None:
    """Write transactions, one a second, which also make the database smaller."""
    choose = random.Random(f"{history.last} {seed}")
    for _ in range(count):
        size = len(history.pages)
        wanted = max(1, size + choose.choice([0, 0, 1, 3, -2]))
        changed = {1, *range(size + 1, wanted + 1), *choose.sample(range(1, wanted + 1), choose.randint(1, wanted))}
        history.commit(
            {number: choose.randbytes(PAGE_SIZE) for number in changed}, wanted, at=BEGIN + history.last * SECOND
        )


def assert_moments(store: BackupStore, tmp_path: Path, history: History, txids: Iterable[int]) -> None:
    """Check the database at the time of each of these transactions."""
    for txid in txids:
        at = history.headers[txid - 1].time / 1000
        assert restored(store, tmp_path / "restored", at) == in_rollback_mode(history.states[txid - 1]), txid


def test_a_result_with_another_checksum(first: History, store: BackupStore, tmp_path: Path) -> None:
    first.backup(store)
    chosen = plan(store, None)
    expected = replace(chosen, end=replace(chosen.end, after=chosen.end.after ^ 1))
    (tmp_path / "restored").touch()
    with pytest.raises(BackupError, match="differs from the one that was stored"):
        restore(store, expected, tmp_path / "restored", lambda done, total: None)


def test_every_transaction(first: History, store: BackupStore, tmp_path: Path) -> None:
    backup = first.backup(store)
    for count in (1, 2, 5, 1, 20):
        write(first, count)
        backup.store_new()
        backup.maintain()
    # Transactions that are stored together have the time of the last one.
    assert_moments(store, tmp_path, first, (10, 11, 13, 18, 19, 39))
    between = first.headers[10].time / 1000 + 0.9 * SECOND
    assert restored(store, tmp_path / "between", between) == in_rollback_mode(first.states[10])
    assert prove(store) == 39
    found = overview(store)
    assert found is not None
    assert (found.first, found.last, found.gaps) == (first.headers[9].time / 1000, first.headers[-1].time / 1000, [])


def test_each_second_after_an_outage(
    first: History, store: BackupStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.undo()
    backup = first.backup(store)
    write(first, 10)
    while not backup.store_new():
        pass
    for txid in range(11, 21):
        end = first.headers[txid - 1].time // 1000 + 0.999
        assert restored(store, tmp_path / "restored", end) == in_rollback_mode(first.states[txid - 1]), txid


def test_two_histories(first: History, store: BackupStore, tmp_path: Path) -> None:
    """The second node continues without the last transactions of the first one, which are set aside."""
    backup = first.backup(store)
    for _ in range(5):
        write(first, 1)
        backup.store_new()
    backup.maintain()  # the lost transactions are in merged files, too
    second = first.copy(tmp_path / "second", until=12)
    write(second, 1, seed=1)
    other = second.backup(store, "b")
    with pytest.raises(Conflict):
        backup.check_owner()
    for _ in range(5):
        write(second, 1, seed=1)
        other.store_new()
        other.maintain()
    assert_moments(store, tmp_path, second, range(10, 19))
    assert prove(store) == 18
    assert len(list((tmp_path / "store/lost").glob("*/ltx/0/*"))) == 3


def test_interrupted_takeover(
    first: History, store: BackupStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new owner that fails while it sets lost transactions aside leaves the rest to the next one."""
    backup = first.backup(store)
    for _ in range(5):
        write(first, 1)
        backup.store_new()
        backup.maintain()
    second = first.copy(tmp_path / "second", until=12)
    write(second, 3, seed=1)
    original = BackupStore.set_aside
    for failing in range(20):
        moved = 0

        def set_aside(self: BackupStore, files: Iterable[StoredFile], failing: int = failing) -> None:
            nonlocal moved
            for file in files:
                if moved == failing:
                    raise BackupError("interrupted")
                moved += 1
                original(self, [file])

        monkeypatch.setattr(BackupStore, "set_aside", set_aside)
        try:
            second.backup(store, f"b{failing}")
            break
        except BackupError:
            continue
    assert failing > 1
    assert_moments(store, tmp_path, second, (10, 11, 12, 15))


@pytest.mark.parametrize("count", [1, 2, 3])
def test_late_upload(first: History, store: BackupStore, tmp_path: Path, count: int) -> None:
    """The former owner's last upload arrives after the new owner has stored other transactions."""
    backup = first.backup(store)
    second = first.copy(tmp_path / "second", until=first.last)
    write(first, count)
    _, header, pages = backup._next_batch(None)
    assert header is not None
    other = second.backup(store, "b")
    write(second, 2, seed=1)
    other.store_new()
    if count == 2:  # the same name
        with pytest.raises(Conflict):
            store.write(0, header, pages)
    else:
        store.write(0, header, pages)
    other.maintain()
    write(second, 3, seed=1)
    other.store_new()
    other.maintain()
    assert_moments(store, tmp_path, second, (10, 12, 15))


def test_former_owner(first: History, store: BackupStore, tmp_path: Path) -> None:
    """A former owner does not finish a snapshot, and does not set aside the files of the next one."""
    backup = first.backup(store)
    second = first.copy(tmp_path / "second", until=first.last)
    other = second.backup(store, "b")
    write(second, 2, seed=1)
    other.store_new()
    write(first, 1)
    backup.needs_snapshot = True
    with pytest.raises(Conflict):
        backup.maintain()
    backup.needs_snapshot = False
    with pytest.raises(Conflict):
        backup.maintain()
    assert_moments(store, tmp_path, second, (10, 12))


def test_gap(first: History, store: BackupStore, tmp_path: Path) -> None:
    """LiteFS has deleted transactions before they were stored."""
    backup = first.backup(store)
    write(first, 5)
    first.delete(until=13)
    with pytest.raises(Conflict):
        backup.store_new()
    backup = first.backup(store)
    write(first, 3)
    backup.store_new()
    assert_moments(store, tmp_path, first, (10, 15, 18))
    with pytest.raises(NotInBackup) as error:
        plan(store, first.headers[12].time / 1000)
    assert error.value.nearest == first.headers[9].time / 1000
    found = overview(store)
    assert found is not None
    assert found.gaps == [(first.headers[9].time / 1000, first.headers[14].time / 1000)]


def test_snapshot_in_the_middle_of_a_file(first: History, store: BackupStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """The next owner merges the file, too. Otherwise, its transactions would seem to be missing."""
    backup = first.backup(store)
    write(first, 1)
    backup.needs_snapshot = True
    with monkeypatch.context() as patch:
        patch.setattr(database_backup, "_INTERVALS", {1: 1e9, 2: 1e9, 3: 1e9})
        backup.maintain()
        write(first, 1)
        backup.store_new()
    backup = first.backup(store)
    write(first, 1)
    backup.store_new()
    backup.maintain()
    found = overview(store)
    assert found is not None
    assert not found.gaps


def test_interrupted_snapshot(first: History, store: BackupStore, tmp_path: Path) -> None:
    """After a gap, the snapshot is missing: the next process stores it."""
    first.backup(store)
    write(first, 5)
    first.delete(until=13)
    backup = DatabaseBackup(store, first.directory, BackupOwner("a", "cluster", "new"), 86400, first.snapshot)
    backup.take_over()
    assert backup.needs_snapshot
    write(first, 1)
    backup.store_new()
    write(first, 1)
    backup = first.backup(store)
    assert not backup.needs_snapshot
    assert_moments(store, tmp_path, first, (10, 17))


def test_shorter_history(first: History, store: BackupStore, tmp_path: Path) -> None:
    """LiteFS has replaced the last transactions while this node was the primary again at once."""
    backup = first.backup(store)
    write(first, 3)
    backup.store_new()
    second = first.copy(tmp_path / "second", until=11)
    write(second, 1, seed=1)
    backup._ltx = second.directory
    with pytest.raises(Conflict):
        backup.store_new()
    second.backup(store)
    assert_moments(store, tmp_path, second, (10, 12))


def test_old_copy_of_the_database(first: History, store: BackupStore, tmp_path: Path) -> None:
    """A machine that is restored from an old image does not replace hours of newer transactions."""
    backup = first.backup(store)
    for _ in range(3):
        first.commit({1: bytes(PAGE_SIZE)}, at=BEGIN + first.last * 3000)
        backup.store_new()
    image = first.copy(tmp_path / "image", until=9)
    with pytest.raises(BackupError, match="this database lacks"):
        image.backup(store)
    backup.check_owner()
    assert_moments(store, tmp_path, first, (10, 13))


def test_another_cluster(first: History, store: BackupStore) -> None:
    first.backup(store)
    other = DatabaseBackup(store, first.directory, BackupOwner("a", "other", "token"), 86400, first.snapshot)
    with pytest.raises(BackupError, match="another cluster"):
        other.take_over()


def test_backup_of_another_program(first: History, store: BackupStore, tmp_path: Path) -> None:
    first.backup(store)
    (tmp_path / "store/litefs_django.json").unlink()
    with pytest.raises(BackupError, match="another program"):
        first.backup(store)


def test_clock_that_was_ahead(
    first: History, store: BackupStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An hour after the clock is right again, moments can be restored as usual."""
    backup = first.backup(store)
    ahead = float(int(time.time() + 1e6))
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: ahead)
        first.commit({1: bytes(PAGE_SIZE)}, at=ahead)
        backup.store_new()
    monkeypatch.setattr(database_backup, "_INTERVALS", {1: 0.0, 2: 0.0, 3: 3600.0})
    backup.maintain()
    assert backup._time == round(ahead * 1000)
    backup._taken_over_at -= 3601
    backup.maintain()
    now = time.time()
    first.commit({1: bytes(PAGE_SIZE)}, at=now)
    backup.store_new()
    assert restored(store, tmp_path / "now", now) == in_rollback_mode(first.states[-1])
    assert_moments(store, tmp_path, first, [10])


def test_clock_that_is_behind(first: History, store: BackupStore, tmp_path: Path) -> None:
    """The clock of the second primary is behind: its transactions have the time of the last one before."""
    backup = first.backup(store)
    for _ in range(3):
        first.commit({1: random.randbytes(PAGE_SIZE)}, at=BEGIN - 1000)
        backup.store_new()
        backup.maintain()
    last = first.headers[9].time / 1000
    assert restored(store, tmp_path / "at", last) == in_rollback_mode(first.states[-1])
    with pytest.raises(NotInBackup):
        plan(store, last - 1)


@pytest.mark.parametrize("failing", [None, *range(6)])
def test_retention(store: BackupStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing: int | None) -> None:
    """Each moment of the last days can be restored, also if the deletion is interrupted."""
    history, day = History(tmp_path / "node"), 86400.0
    now = time.time()
    history.commit({number: bytes(PAGE_SIZE) for number in (1, 2, 3)}, at=now - 6 * day)
    backup = history.backup(store, keep=1e9)
    for number in range(1, 24):  # every six hours
        history.commit({number % 3 + 1: random.randbytes(PAGE_SIZE)}, at=now - (24 - number) * day / 4)
        backup.store_new()
        if number % 4 == 3:
            backup._snapshot_time = 0
            backup.maintain()
    backup._keep = 2.5 * day
    original, calls = BackupStore._delete, 0

    def delete(self: BackupStore, paths: list[str]) -> None:
        nonlocal calls
        for path in paths:
            if calls == failing:
                raise BackupError("interrupted")
            calls += 1
            original(self, [path])

    monkeypatch.setattr(BackupStore, "_delete", delete)
    before = len(store.files(SNAPSHOTS))
    for _ in range(3):
        try:
            backup._delete_old()
        except BackupError:
            failing = None
    assert len(store.files(SNAPSHOTS)) < before
    kept = [header.last for header in history.headers if header.time / 1000 > now - 2.5 * day]
    for txid in kept:
        at = history.headers[txid - 1].time / 1000
        assert restored(store, tmp_path / "restored", at) == in_rollback_mode(history.states[txid - 1])
    assert store.files(0)[0].first > 1


@pytest.mark.parametrize("seed", range(6))
def test_random_events(store: BackupStore, tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever happens, each restore is a state of the cluster at that time, or fails."""
    monkeypatch.setattr(database_backup, "_MAX_SIZE", 5 * PAGE_SIZE)  # some transactions are larger
    choose = random.Random(seed)
    history = History(tmp_path / "0")
    write(history, 3)
    backup = history.backup(store)
    for number in range(1, 30):
        write(history, choose.randint(0, 3), seed=number)
        match choose.randrange(10):
            case 0 | 1:  # another node takes over, without some of the transactions
                history = history.copy(tmp_path / str(number), until=history.last - choose.choice([0, 0, 1, 4]))
                backup = history.backup(store, str(number))
            case 2:  # LiteFS deletes transactions
                history.delete(until=history.last - choose.choice([5, 8]))
            case 3 | 4:
                backup.maintain()
            case 5:  # the process is killed before its first snapshot
                backup = DatabaseBackup(
                    store, history.directory, BackupOwner("a", "cluster", str(number)), 1e9, history.snapshot
                )
                backup.take_over()
            case _:
                try:
                    backup.store_new()
                except Conflict:
                    backup = history.backup(store, str(number))
    backup = history.backup(store, "last")
    assert restored(store, tmp_path / "restored") == in_rollback_mode(history.states[-1])
    assert prove(store) == history.last
    states = [in_rollback_mode(state) for state in history.states]
    found = 0
    for number, header in enumerate(history.headers):
        try:
            state = restored(store, tmp_path / "restored", header.time / 1000)
        except NotInBackup:
            continue
        # Transactions that were stored together have the time of the last one.
        assert state in states[: number + 1]
        found += state == states[number]
    assert found
