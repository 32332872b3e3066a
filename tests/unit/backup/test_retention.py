"""Old files are deleted, and each moment of the last BACKUP_KEEP seconds stays."""

import math
from itertools import count

import pytest

from litefs_django.backup.errors import BackupError, NotInBackup
from litefs_django.health.storage_errors import explain
from tests.unit.backup.conftest import Restore
from tests.unit.backup.simulation import DAY, Clock, MemoryStorage, Node, refuse
from tests.unit.backup.test_moments import assert_states


def keep(node: Node, seconds: float) -> None:
    node.keep = seconds
    node.start()


@pytest.mark.parametrize("failing", [None, *range(0, 30, 10)])
def test_moments_stay(node: Node, restore: Restore, storage: MemoryStorage, clock: Clock, failing: int | None) -> None:
    """Also if a deletion is interrupted, and across histories."""
    keep(node, 2.5 * DAY)
    deletions, states = count(), dict[float, bytes]()

    def fault(operation: str, path: str) -> None:
        if operation == "delete" and next(deletions) == failing:
            raise BackupError("interrupted")

    storage.fault = fault
    for number in range(28):
        states |= node.write(2)
        if number in (3, 22):
            node = node.replica(f"{number}", until=node.disk.last - 2)
        node.wait(1)
        node.wait(DAY / 4)
    node.wait(600)
    assert_states(restore, {at: state for at, state in states.items() if at > clock.now - 2.5 * DAY})
    assert all(file.history for level in range(10) for file in node.store.files(level))
    with pytest.raises(NotInBackup, match="begins after this time") as error:
        restore(min(states))
    assert restore(error.value.after)


def test_pages_are_kept_twice(node: Node, storage: MemoryStorage) -> None:
    for _ in range(3):
        node.write(2)
        node.wait(3600)
    assert storage.paths("ltx/2")
    assert storage.paths("ltx/3")
    node.wait(DAY)
    assert {path[:5] for path in storage.paths("ltx")} == {"ltx/0", "ltx/1", "ltx/9"}


def test_failing_deletion_is_reported(node: Node, storage: MemoryStorage) -> None:
    keep(node, 2 * DAY)
    storage.fault = refuse("delete")
    errors = []
    for _ in range(4):
        node.write()
        node.wait(DAY)
        node.write(3)
        errors.append(node.error and explain(str(node.error))[0])
    assert (errors[0], errors[-1]) == (None, "expired files cannot be deleted")
    storage.fault = lambda operation, path: None
    node.wait(600)
    assert node.error is None


def test_credentials_that_cannot_delete(node: Node, storage: MemoryStorage, restore: Restore) -> None:
    """The bucket deletes by age, so an unchanged database is stored again each day."""
    keep(node, math.inf)
    requests: list[str] = []
    storage.fault = lambda operation, path: requests.append(f"{operation} {path}")
    for _ in range(40):
        node.wait(DAY)
    assert node.error is None
    assert sum(each.startswith("write ltx/9") for each in requests) == 40
    assert not any(each.startswith("delete") for each in requests)


def test_clock_that_is_far_ahead(node: Node, storage: MemoryStorage, clock: Clock) -> None:
    for _ in range(6):
        node.write()
        node.wait(DAY)
    clock.offset = 1000 * DAY
    node.wait(1)
    assert len(storage.paths("ltx/9")) == 5
