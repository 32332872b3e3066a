"""A restore gives the moment asked for, or an error with the nearest ones."""

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from litefs_django.backup import batches, node_record
from litefs_django.backup.catalog import Catalog
from litefs_django.backup.errors import DamagedBackup, NotInBackup
from litefs_django.backup.overview import overview
from litefs_django.backup.plan import plan
from litefs_django.backup.restore import read_database
from litefs_django.backup.snapshot import Snapshot
from litefs_django.backup.store import BackupStore
from tests.unit.backup.conftest import Restore
from tests.unit.backup.simulation import DAY, Clock, MemoryStorage, Node, refuse
from tests.unit.backup.transactions import PAGE_SIZE, in_rollback_mode


def assert_states(restore: Restore, states: dict[float, bytes]) -> None:
    assert states
    for at, state in states.items():
        assert restore(at) == state, at


def gaps(store: BackupStore) -> list[tuple[float, float]]:
    return [gap for each in overview(Catalog(store)) for gap in each.gaps]


@pytest.mark.slow
@pytest.mark.parametrize("max_size", [3 << 20, PAGE_SIZE], ids=["small", "large transactions"])
def test_each_second(node: Node, restore: Restore, monkeypatch: pytest.MonkeyPatch, max_size: int) -> None:
    monkeypatch.setattr(batches, "_MAX_SIZE", max_size)
    states = node.write(40)
    node.wait(400)
    states[max(states) + 200] = node.state
    states |= node.write(3)
    assert_states(restore, states)
    assert restore() == node.state
    assert not gaps(node.store)


def test_a_result_with_another_checksum(node: Node) -> None:
    catalog = Catalog(node.store)
    chosen = plan(catalog)
    expected = replace(chosen, end=replace(chosen.end, after=chosen.end.after ^ 1))
    with pytest.raises(DamagedBackup, match="differs from the one that was stored"):
        list(read_database(catalog, expected, lambda done, total: None))


def test_seconds_during_a_snapshot(node: Node, restore: Restore, storage: MemoryStorage) -> None:
    states = node.write(2)

    @contextmanager
    def slow_copy() -> Iterator[Snapshot]:
        with node.disk.snapshot() as snapshot:
            states.update(node.write(5, maintains=False))
            yield snapshot

    node.maintenance._take_snapshot = slow_copy
    node.wait(DAY)
    assert len(storage.paths("ltx/9")) == 2
    assert_states(restore, states | node.write(2))
    assert node.store.header(node.store.files(9)[-1]).time == node.disk.headers[5].time


def test_middle_of_a_second(node: Node, restore: Restore) -> None:
    """The backup has only the state after the last transaction of a second."""
    node.write(2)
    first, second = (header.time / 1000 for header in node.disk.headers[-2:])
    assert restore(first - 0.001) == in_rollback_mode(node.disk.states[-3])
    with pytest.raises(NotInBackup, match="only the state at the end of this second") as error:
        restore(first)
    assert (error.value.before, error.value.after) == (node.disk.headers[-3].time / 1000, second)


def test_after_the_end(node: Node, restore: Restore, storage: MemoryStorage, clock: Clock) -> None:
    """Without a later file, only the owner's manifest shows that nothing was written."""
    stored = node.write(2)
    node.wait(100)
    assert restore(clock.now - 2) == node.state
    storage.fault = refuse("write")
    unstored = node.write(50)
    with pytest.raises(NotInBackup, match="ends before this time") as error:
        restore(max(unstored))
    assert error.value.after is None
    assert restore(error.value.before) == stored[max(stored)]


def test_waiting_for_the_manifest(node: Node, restore: Restore, clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    node.wait(1)
    node.wait(10)
    moment = clock.now - 1

    def sleep(seconds: float) -> None:
        clock.sleep(seconds)
        node.tick()

    monkeypatch.setattr("time.sleep", sleep)
    assert restore(moment) == node.state


def test_newest_state_has_the_present_second(
    node: Node, restore: Restore, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def sleep(seconds: float) -> None:
        clock.sleep(seconds)
        node.tick()

    monkeypatch.setattr("time.sleep", sleep)
    node.disk.change(node.choose)
    assert restore() == node.state


@pytest.mark.slow
def test_outage_within_retention(node: Node, restore: Restore, storage: MemoryStorage) -> None:
    storage.fault = refuse()
    states = node.write(70)
    assert node.error is not None
    storage.fault = lambda operation, path: None
    assert_states(restore, states | node.write())
    assert len(storage.paths("ltx/9")) == 1


def test_outage_beyond_retention(node: Node, restore: Restore, storage: MemoryStorage) -> None:
    before = node.write(3)
    storage.fault = refuse()
    lost = node.write(30)
    node.start()
    node.disk.delete(until=node.disk.last - 4)
    storage.fault = lambda operation, path: None
    after = node.write(3)
    assert_states(restore, before | after)
    for at in lost:
        with pytest.raises(NotInBackup) as error:
            restore(at)
        assert (restore(error.value.before), restore(error.value.after)) == (before[max(before)], after[min(after)])
    ((start, end),) = gaps(node.store)
    assert (start, int(end)) == (max(before), int(min(after)))


def test_new_page_size(node: Node, restore: Restore) -> None:
    """A database was deleted, and another one has its name."""
    states = node.write(2)
    node.disk.commit({}, size=0)
    node.wait(1)
    node.disk.page_size = 1024
    assert_states(restore, states | node.write(3))


@pytest.mark.parametrize("ahead", [600, 10 * DAY])
def test_clock_that_was_ahead(node: Node, restore: Restore, clock: Clock, ahead: float) -> None:
    """Once it is corrected, moments can be restored as usual, also after the wrong time has passed."""
    states = node.write(2)
    clock.offset = ahead
    unknown = node.write(2)
    clock.offset = 0
    states |= node.write(5)
    node.wait(ahead + 100)
    assert_states(restore, states)
    with pytest.raises(NotInBackup):
        restore(min(unknown) - ahead)


@pytest.mark.exhaustive
@pytest.mark.parametrize("lacks", [0, 2])
@pytest.mark.parametrize("behind", [35, 40 * DAY])
def test_new_primary_whose_clock_is_behind(
    node: Node, restore: Restore, clock: Clock, behind: float, lacks: int
) -> None:
    """Its transactions get the time of the last one before, and no earlier moment is hidden or deleted."""
    states = node.write(40)
    del states[max(states)]
    clock.offset = -behind
    second = node.replica("second", until=node.disk.last - lacks)
    second.write(3)
    clock.offset = 0
    second.wait(1)
    assert_states(restore, states | second.write(3))


@pytest.mark.parametrize("count", [1, 2])
def test_transactions_that_litefs_has_deleted_out_of_order(node: Node, restore: Restore, count: int) -> None:
    node.write()
    for _ in range(count + 1):
        node.disk.change(node.choose)
    for txid in range(node.disk.last - count, node.disk.last):
        node.disk.path(txid).unlink()
    node.wait(1)
    node.wait(1)
    assert_states(restore, node.write(2))
    assert node.error is None


def test_full_disk(node: Node, restore: Restore, monkeypatch: pytest.MonkeyPatch) -> None:
    def write_atomically(*arguments: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(node_record, "write_atomically", write_atomically)
    states = node.write(2)
    node.start()
    assert_states(restore, states | node.write(2))
