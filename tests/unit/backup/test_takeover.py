"""Which node may continue a backup, and the histories that the site has left behind."""

import json
from dataclasses import replace

import pytest

from litefs_django.backup.catalog import Catalog
from litefs_django.backup.errors import NotInBackup, Refused, Waiting
from litefs_django.backup.node_record import TakeoverPermit
from litefs_django.backup.overview import overview
from tests.unit.backup.conftest import Restore
from tests.unit.backup.simulation import Clock, MemoryStorage, Node, refuse
from tests.unit.backup.test_damage import destroy, failing
from tests.unit.backup.test_moments import assert_states, gaps


def names(node: Node) -> list[str]:
    return [each.history.name for each in overview(Catalog(node.store))]


def test_failover_without_a_loss(node: Node, restore: Restore, storage: MemoryStorage) -> None:
    states = node.write(3)
    second = node.replica("second")
    assert_states(restore, states | second.write(3))
    assert (names(node), len(storage.paths("ltx/9"))) == (["0"], 1)
    node.write()
    assert "second has taken over" in str(node.error)


@pytest.mark.parametrize("lacks", [1, 2, 5])
@pytest.mark.parametrize("has_snapshot", [True, False])
def test_failover_with_a_loss(
    node: Node, restore: Restore, storage: MemoryStorage, lacks: int, has_snapshot: bool
) -> None:
    """No file is moved or deleted. The new history needs no snapshot of its own."""
    states = node.write(5)
    node.wait(30)
    before = {path: storage.contents[path] for path in storage.paths("ltx")}
    second = node.replica("second", until=node.disk.last - lacks)
    second.wait(1, maintains=has_snapshot)
    states |= second.write(3, maintains=has_snapshot)
    assert_states(restore, states)
    assert (restore(), restore(None, "0")) == (second.state, node.state)
    assert before.items() <= storage.contents.items()
    assert (names(node), gaps(node.store)) == (["0", "1"], [])
    assert json.loads(storage.contents["litefs_django.json"])["version"] == 2


@pytest.mark.parametrize(
    "lost", [["litefs_django.json"], ["histories/0001.json"], ["litefs_django.json", "histories/0001.json"]]
)
def test_start_of_a_history_is_lost(node: Node, restore: Restore, storage: MemoryStorage, lost: list[str]) -> None:
    states = node.write(3)
    second = node.replica("second", until=node.disk.last - 2)
    states |= second.write(3)
    for path in lost:
        destroy(storage, path, "missing")
    assert_states(restore, states)
    assert restore() == second.state


@pytest.mark.parametrize("writes", [0, 3])
def test_old_image(node: Node, restore: Restore, clock: Clock, writes: int) -> None:
    """It refuses, also after it has written more than the backup contains, until an admin decides."""
    image = node.copy("image")
    states = node.write(2)
    node.stop()
    clock.sleep(600)
    image.start()
    image.wait(1)
    refused = image.write(writes)
    image.disk.delete(until=image.disk.last - 1)
    image.start()
    image.wait(100)
    assert isinstance(image.error, Refused)
    assert "litefs_backups --take-over" in str(image.error)
    assert restore() == node.state
    image.take_over()
    assert image.error is None
    assert failing(restore, states | refused | image.write(2)) == list(refused)
    assert (restore(), restore(None, "0")) == (image.state, node.state)


def test_old_image_that_cannot_be_compared(node: Node, storage: MemoryStorage) -> None:
    """The storage was away until LiteFS had deleted the transactions that would show the difference."""
    image = node.copy("image")
    node.write(2)
    storage.fault = refuse()
    image.write(60)
    image.disk.delete(until=image.disk.last - 1)
    storage.fault = lambda operation, path: None
    image.wait(1)
    assert isinstance(image.error, Refused)


def test_old_image_and_a_missing_file(node: Node, storage: MemoryStorage) -> None:
    image = node.copy("image")
    node.write()
    node.stop()
    destroy(storage, storage.paths("ltx/0")[0], "missing")
    image.wait(1)
    assert isinstance(image.error, Refused)


@pytest.mark.parametrize("is_idle", [True, False])
def test_clone(node: Node, restore: Restore, is_idle: bool) -> None:
    """Both report it. The clone does not take over while the real site restarts."""
    clone = node.copy("clone")
    for _ in range(70):
        node.wait(1) if is_idle else node.write()
        clone.disk.change(clone.choose)
        clone.tick()
    assert isinstance(clone.error, Refused)
    assert node.backup is not None
    assert node.backup.owner.rival == "a"
    node.stop()
    clone.start()
    clone.wait(100)
    node.start()
    node.write()
    assert (restore(), names(node)) == (node.state, ["0"])
    node.wait(30)
    assert node.backup.owner.rival is None


@pytest.mark.parametrize("is_outage", [True, False], ids=["after an outage", "with a clock that is ahead"])
def test_clone_that_finds_an_old_manifest(node: Node, storage: MemoryStorage, clock: Clock, is_outage: bool) -> None:
    clone = node.copy("clone")
    clone.tick()
    storage.fault = refuse() if is_outage else refuse("")
    for _ in range(60 if is_outage else 0):
        node.wait(1)
        clone.tick()
    storage.fault = refuse("")
    for _ in range(70):
        clock.offset = 0 if is_outage else 100
        clone.tick()
        clock.offset = 0
        node.wait(1)
    assert (node.error, type(clone.error)) == (None, Refused)


def test_former_owner_that_is_still_stopping(node: Node) -> None:
    """The new primary lacks the cluster token, as after an upgrade."""
    second = node.copy("second")
    second.tick()
    node.wait(2)
    assert node.backup is not None
    node.backup.owner.update()
    second.tick()
    node.stop()
    second.wait(1)
    assert second.error is None


def test_displaced_owner_does_not_take_it_back(node: Node, restore: Restore) -> None:
    clone = node.copy("clone")
    node.write(2)
    clone.take_over()
    for _ in range(20):
        node.write()
        clone.write()
    assert isinstance(node.error, Refused)
    assert clone.backup is not None
    assert clone.backup.owner.rival == "a"
    assert restore() == clone.state


def test_after_a_reboot(node: Node, restore: Restore) -> None:
    """The node cannot know if it is a copy, so it waits for the former owner's next heartbeat."""
    states = node.write(2)
    rebooted = node.copy("rebooted")
    states |= rebooted.write(5)
    assert isinstance(rebooted.error, Waiting)
    rebooted.wait(45)
    assert_states(restore, states)


@pytest.mark.parametrize("is_killed", [True, False])
def test_restart_does_not_wait(node: Node, is_killed: bool) -> None:
    if not is_killed:
        node.stop()
        node = node.copy("moved")
    node.start()
    node.write()
    assert node.error is None


def test_another_cluster(node: Node, restore: Restore) -> None:
    other = Node(node.directory.with_name("other"), node.store)
    other.cluster.cluster = "other"
    other.write(60)
    assert "another cluster" in str(other.error)
    node.wait(1)
    assert node.backup is not None
    assert node.backup.owner.rival is None


@pytest.mark.parametrize("is_running", [True, False])
def test_restored_cluster(node: Node, restore: Restore, is_running: bool) -> None:
    """It continues the backup once it has data, unless the former cluster is still running."""
    states = node.write(2)
    new = Node(node.directory.with_name("new"), node.store)
    new.cluster.cluster = "other"
    new.record.grant(TakeoverPermit(node.cluster.token, is_forced=False))
    new.disk.commit({1: bytes(512)})
    new.wait(1)
    assert isinstance(new.error, Waiting)
    for _ in range(50):
        new.write()
        if is_running:
            node.tick()
    assert isinstance(new.error, Refused) if is_running else new.error is None
    assert restore() == (node if is_running else new).state
    assert_states(restore, states)


def test_a_refusal_keeps_a_permit_that_it_has_not_seen(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """litefs_recover grants one while the backup process runs."""
    node.write(2)
    new = Node(node.directory.with_name("new"), node.store)
    new.cluster.cluster = "other"
    permit = TakeoverPermit(node.cluster.token, is_forced=False)
    remember = new.record.remember

    def grant_and_remember(**changes: object) -> None:
        if changes.get("refusal"):
            new.record.grant(permit)
        remember(**changes)

    with monkeypatch.context() as patch:
        patch.setattr(new.record, "remember", grant_and_remember)
        new.write()
    assert isinstance(new.error, Refused)
    assert new.record.permit() == permit


def test_backup_of_another_program(node: Node, storage: MemoryStorage) -> None:
    header = replace(node.store.header(*node.store.files(9)), after=0)
    storage.contents.clear()
    node.store.write(9, 0, header, [], 1000)
    node.start()
    node.take_over()
    assert "another program" in str(node.error)


@pytest.mark.parametrize("restarts", [True, False])
def test_disk_that_is_not_mounted(node: Node, storage: MemoryStorage, restarts: bool) -> None:
    """A new backup in its place would hide the old one, and then mix with it."""
    storage.contents.clear()
    if restarts:
        node.start()
    node.write(3)
    assert "does not contain the backup any more" in str(node.error)
    assert not storage.contents


def test_newer_release(node: Node) -> None:
    node.store.write_json("litefs_django.json", {"version": 3})
    node.start()
    node.wait(1)
    assert "newer version" in str(node.error)


@pytest.mark.slow
@pytest.mark.parametrize(("count", "delay"), [(1, 0), (9, 0), (1, 2), (2, 2), (9, 2), (2, 40), (9, 40)])
@pytest.mark.parametrize("may_delete", [True, False])
def test_late_upload(
    node: Node, restore: Restore, storage: MemoryStorage, count: int, delay: int, may_delete: bool
) -> None:
    """The former owner's last upload arrives after the takeover. With two transactions, it replaces another file."""
    states = node.write(2)
    second = node.replica("second")
    for _ in range(count):
        node.disk.change(node.choose)
    late, stored = int(node.disk.headers[-1].time / 1000) + 0.999, dict(storage.contents)
    node.wait(1, maintains=False)
    path = storage.paths("ltx/0")[-1]
    content, storage.contents = storage.contents[path], stored
    storage.fault = refuse("" if may_delete else "delete")
    second.wait(1)
    states |= second.write(delay)
    storage.contents[path] = content
    failing(restore, states)
    assert count == 2 or restore() == second.state
    states |= second.write(12)
    assert_states(restore, states | {late: node.state})
    (lost,) = (name for name in names(node) if name != "0")
    assert restore(None, lost) == node.state
    with pytest.raises(NotInBackup):
        restore(late - 100, lost)


def test_each_primary_passes_the_cluster_token_on(node: Node, restore: Restore) -> None:
    """None of them has run beside the former owner, and each lacks its last transaction."""
    for number in range(3):
        node.write(2)
        node = node.replica(f"node{number}", until=node.disk.last - 1)
        node.wait(1)
        assert node.error is None
    assert restore() == node.state


def test_two_unknown_cluster_tokens_are_not_equal(node: Node) -> None:
    """A manifest of format 11 has none."""
    image = node.copy("image")
    node.write(2)
    values = node.store.read_json("litefs_django.json")
    del values["cluster_token"], values["crc"]
    node.store.write_json("litefs_django.json", values | {"nodes": {"a": "0123456789ABCDEF"}})
    image.cluster.cluster_token = ""
    image.wait(1)
    assert isinstance(image.error, Refused)
    node.start()
    node.wait(1)
    assert node.error is None
