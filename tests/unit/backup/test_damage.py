"""A file that is damaged, cut short, empty or missing costs its moments, and no more."""

from collections.abc import Callable
from contextlib import suppress

import pytest

from litefs_django.backup.catalog import Catalog
from litefs_django.backup.errors import NotInBackup
from litefs_django.backup.overview import overview, verify
from tests.unit.backup.conftest import Restore
from tests.unit.backup.simulation import DAY, MemoryStorage, Node
from tests.unit.backup.test_moments import assert_states, gaps


def flip(at: int) -> Callable[[bytes], bytes]:
    def damage(content: bytes) -> bytes:
        changed = bytearray(content)
        changed[at % len(content)] ^= 1
        return bytes(changed)

    return damage


DAMAGES: dict[str, Callable[[bytes], bytes | None]] = {
    "missing": lambda content: None,
    "empty": lambda content: b"",
    "cut short": lambda content: content[:-20],
    "foreign": lambda content: b"<html>Not found</html>",
    "time": flip(37),
    "page": flip(130),
}
each_damage = pytest.mark.parametrize("damage", DAMAGES)


def destroy(storage: MemoryStorage, path: str, damage: str) -> None:
    if (content := DAMAGES[damage](storage.contents.pop(path))) is not None:
        storage.contents[path] = content


def failing(restore: Restore, states: dict[float, bytes]) -> list[float]:
    """Return the moments that cannot be restored. The others must be right."""
    found = {}
    for at, state in states.items():
        try:
            assert restore(at) == state, at
        except NotInBackup as error:
            found[at] = error.before
    assert all(restore(before) for before in found.values() if before is not None)
    return list(found)


@pytest.mark.slow
@each_damage
def test_each_file(node: Node, restore: Restore, storage: MemoryStorage, damage: str) -> None:
    states = node.write(3)
    node.wait(30)
    states |= node.write(3)
    node.wait(DAY)
    states |= node.write(3)
    node.stop()
    whole, first_snapshot = dict(storage.contents), storage.paths("ltx/9")[0]
    for path in whole:
        storage.contents = dict(whole)
        destroy(storage, path, damage)
        lost = failing(restore, states)
        most = 3 if path.startswith("ltx/0") else 5 if path == first_snapshot else 0
        assert len(lost) <= most, path
        with suppress(NotInBackup):
            assert restore() == node.state, path
        catalog = Catalog(node.store)
        verify(catalog, lambda path: None)
        (found,) = overview(catalog)
        shown = [at for at in states if not found.first <= at < found.last + 1]
        shown += [at for at in states for start, end in found.gaps if start < at < end]
        assert sorted(shown) == lost, path


@pytest.mark.exhaustive
@each_damage
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("index", [-1, -2])
def test_new_file_is_stored_again(
    node: Node, restore: Restore, storage: MemoryStorage, damage: str, restarts: bool, index: int
) -> None:
    states = node.write(4)
    destroy(storage, storage.paths("ltx/0")[index], damage)
    if restarts:
        node.start()
    node.wait(30)
    assert node.error is None
    assert_states(restore, states | node.write(2))
    assert not gaps(node.store)


@each_damage
def test_file_that_the_node_no_longer_has(node: Node, restore: Restore, storage: MemoryStorage, damage: str) -> None:
    before, states = node.write(2), node.write(3)
    destroy(storage, storage.paths("ltx/0")[2], damage)
    node.disk.delete(until=node.disk.last - 1)
    node.wait(30)
    node.wait(1)
    assert (len(storage.paths("ltx/9")), node.error) == (2, None)
    assert failing(restore, before | states | node.write(2)) == sorted(states)[:2]


@each_damage
def test_only_snapshot(node: Node, restore: Restore, storage: MemoryStorage, damage: str) -> None:
    destroy(storage, storage.paths("ltx/9")[0], damage)
    for seconds in (30, 1) if damage not in ("cut short", "page") else (DAY, 1):
        node.wait(seconds)
    assert restore() == node.state
    node.wait(60)
    assert node.error is None


@each_damage
@pytest.mark.parametrize("restarts", [False, True])
def test_manifest(node: Node, restore: Restore, storage: MemoryStorage, damage: str, restarts: bool) -> None:
    states = node.write(2)
    destroy(storage, "litefs_django.json", damage)
    if restarts:
        node.start()
    assert_states(restore, states | node.write(2))
    assert node.error is None
    assert Catalog(node.store).manifest is not None
