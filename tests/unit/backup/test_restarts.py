"""The backup continues after a restart of all nodes, but not in a copy of the cluster."""

import json

import pytest

from litefs_django.backup.errors import Refused, Waiting
from litefs_django.backup.node_record import NodeRecord
from litefs_django.backup.records import TakeoverRequest, read_takeover_request
from litefs_django.backup.safeguards import answer_takeover_request
from tests.unit.backup.conftest import Restore
from tests.unit.backup.simulation import DAY, Clock, MemoryStorage, Node, refuse


def reboot(*nodes: Node) -> None:
    for node in nodes:
        node.start()
        node.cluster.place = f"boot {node.cluster.token}"
        node.cluster.has_peers = True


def follow(replica: Node, primary: Node, seconds: int = 60) -> None:
    replica.cluster.cluster_token = primary.cluster.cluster_token
    for _ in range(seconds // 5):
        primary.wait(5)
        answer_takeover_request(replica.store, replica.record.memory, replica.cluster)


@pytest.mark.parametrize("writes", [0, 2])
def test_last_transaction_is_only_in_the_backup(node: Node, restore: Restore, clock: Clock, writes: int) -> None:
    second = node.replica("second")
    node.write()
    clock.sleep(DAY)
    reboot(node, second)
    second.write(writes)
    follow(node, second, 40)
    assert isinstance(second.error, Refused | Waiting)
    follow(node, second, 10)
    assert restore() == second.state
    assert restore(None, "0") == node.state
    assert not answer_takeover_request(node.store, node.record.memory, node.cluster)


def test_owner_returns_late(node: Node, restore: Restore) -> None:
    second = node.replica("second")
    node.write()
    reboot(second)
    second.write(3)
    second.wait(DAY)
    assert "continues by itself once a is back" in str(second.error)
    second.disk.delete(until=second.disk.last - 1)
    reboot(node, second)
    follow(node, second)
    assert restore() == second.state


def test_owner_has_lost_its_transaction_as_a_replica(node: Node, restore: Restore) -> None:
    node.write()
    returned = node.copy("returned", until=node.disk.last - 2)
    reboot(returned)
    returned.write()
    returned.wait(50)
    assert restore() == returned.state


@pytest.mark.parametrize("has_written_manifest", [True, False])
def test_power_cut_in_a_takeover(
    node: Node, restore: Restore, storage: MemoryStorage, monkeypatch: pytest.MonkeyPatch, has_written_manifest: bool
) -> None:
    second = node.replica("second")
    node.write()
    with monkeypatch.context() as patch:
        patch.setattr(NodeRecord, "record_takeover", lambda *arguments: None)
        for is_written in (has_written_manifest, False):
            patch.setattr(storage, "fault", refuse("" if is_written else "write"))
            node.start()
            node.tick()
    reboot(node, second)
    follow(node, second)
    assert restore() == second.state


def test_power_cut_after_a_snapshot(node: Node, restore: Restore) -> None:
    """A snapshot can be ahead of the stored transactions."""
    second = node.replica("second")
    node.disk.change(node.choose)
    assert node.backup is not None
    node.backup.base = 0
    node.maintenance.run()
    reboot(node, second)
    follow(node, second)
    assert second.error is None
    assert restore() == second.state


def test_power_cut_every_40_seconds(node: Node, restore: Restore) -> None:
    for _ in range(2):
        reboot(node)
        node.write()
        node.wait(39)
    assert restore() == node.state


def test_role_returns_after_another_owner(node: Node) -> None:
    second = node.replica("second")
    reboot(second)
    second.wait(1)
    second.successor.safeguards.interrupt()
    node.start()
    node.wait(20)
    second.wait(1)
    second.wait(45)
    assert second.error is None


def test_old_images_of_all_nodes(node: Node, restore: Restore) -> None:
    image = node.copy("image")
    second = node.replica("second")
    node.write()
    node.stop()
    reboot(image, second)
    follow(image, second)
    image.wait(1)
    assert isinstance(second.error, Refused)
    assert isinstance(image.error, Refused)
    assert restore() == node.state


def test_owner_follows_an_old_image(node: Node) -> None:
    second = node.replica("second")
    node.write()
    node.wait(100)
    reboot(node, second)
    follow(node, second)
    assert isinstance(second.error, Refused)


def test_approval_is_only_for_the_own_primary(node: Node) -> None:
    second = node.replica("second")
    clone = second.copy("clone")
    node.write()
    node.stop()
    reboot(node, second, clone)
    clone.wait(1)
    node.cluster.cluster_token = second.cluster.cluster_token
    answer_takeover_request(node.store, node.record.memory, node.cluster)
    clone.wait(1)
    follow(node, second, 5)
    clone.wait(1)
    assert isinstance(clone.error, Refused)


def test_copy_of_a_running_cluster(node: Node, restore: Restore) -> None:
    """The copy has the owner's last disk, and still does not take over when the real site stops."""
    second = node.replica("second")
    node.write()
    image = node.copy("image")
    reboot(image, second)
    for _ in range(10):
        follow(image, second, 5)
        node.tick()
    node.stop()
    reboot(image, second)
    follow(image, second)
    assert "another primary" in str(second.error)
    assert restore() == node.state


def test_files_of_format_4(node: Node, restore: Restore) -> None:
    second = node.replica("second")
    node.write()
    memory = {"url": node.store.url, "token": node.cluster.token, "last": node.disk.last, "refusal": ""}
    (node.directory / "backup-memory/db").write_text(json.dumps(memory))
    node.store.write_json("litefs_django.claim.json", {"node": "b", "against": "token", "at": 1.0})
    assert read_takeover_request(node.store) == TakeoverRequest("b", "token", 1.0)
    reboot(node, second)
    follow(node, second)
    assert restore() == second.state
