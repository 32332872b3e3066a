"""Each primary that a running cluster elects continues the backup. A cluster on copied disks does not."""

import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from litefs_django.backup.records import read_manifest
from litefs_django.backup.store import BackupStore
from litefs_django.cluster.raft.links import cluster_token
from tests.support.backups import add_names, backup_status, restored_names, wait_until_stored
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.node import DATABASE, Node
from tests.support.variants import exhaustive, slow
from tests.support.verdicts import check_duration

LIMIT = 10.0  # seconds from the election until the backup has the new primary's first rows


def restart(node: Node) -> None:
    node.kill_remaining()
    node.start()


def kill_primary_and_restart_standby(cluster: Cluster) -> None:
    """The next primary has not run beside the former one."""
    primary, standby = cluster.primary, cluster.standby
    primary.kill("all")
    restart(standby)


def restart_all_but_one(cluster: Cluster) -> None:
    """Only one replica remains, and it cannot become the primary."""
    primary, standby = cluster.primary, cluster.standby
    survivor = cluster.others(primary, standby)[0]
    for node in [primary, *cluster.others(primary, survivor)]:
        node.kill_remaining()
    for node in cluster.others(primary, survivor):
        node.start()


def kill_two_primaries(cluster: Cluster) -> None:
    """The second one dies as soon as it has a standby, perhaps during its takeover."""
    cluster.primary.kill("all")
    cluster.wait_settled().kill("all")


def restart_replicas_and_kill_primary(cluster: Cluster) -> None:
    primary = cluster.primary
    for node in cluster.others(primary):
        node.stop()
        cluster.start()
        cluster.wait_voting()
    cluster.primary.kill("all")


def kill_primary_and_lease_processes(cluster: Cluster) -> None:
    """No process that has received the token remains."""
    primary = cluster.primary
    primary.kill("all")
    for node in cluster.others(primary):
        node.kill("lease")


FAILOVERS: Sequence[Callable[[Cluster], None]] = [
    kill_primary_and_restart_standby,
    restart_all_but_one,
    kill_two_primaries,
    restart_replicas_and_kill_primary,
    kill_primary_and_lease_processes,
]


def is_held_back(node: Node) -> bool:
    """Return True if the node has refused to take over, or has waited for the former owner's end."""
    return bool(node.found("this node stores nothing") or node.found("still writes"))


def wait_until_decided(primary: Node) -> None:
    position = primary.position()
    assert position is not None
    primary.wait_for(
        lambda: is_held_back(primary) or backup_status(primary).stored == position.txid, "the backup continues, or not"
    )


@pytest.mark.parametrize(("size", "rounds"), [slow(3, 1), exhaustive(5, len(FAILOVERS))])
def test_failovers_with_restarts(start_cluster: MakeCluster, tmp_path: Path, size: int, rounds: int) -> None:
    cluster = start_cluster(size, BACKUP=f"file://{tmp_path}/store")
    store = BackupStore(f"file://{tmp_path}/store/{DATABASE}")
    names = ["first"]
    add_names(cluster.primary, *names)
    wait_until_stored(cluster.primary)
    delays = []
    for number, fail in enumerate(FAILOVERS[:rounds], 1):
        cluster.start()
        cluster.wait_voting()
        # The backup may not have this row yet when its primary dies.
        names.append(f"before {number}")
        add_names(cluster.primary, names[-1])
        cluster.wait_equal()
        fail(cluster)

        primary = cluster.wait_primary()
        began = time.monotonic()
        names.append(f"after {number}")
        add_names(primary, names[-1])
        wait_until_decided(primary)
        delays.append(time.monotonic() - began)
        assert not is_held_back(primary), cluster.output()
        print(f"{number:2}. {fail.__name__}: {primary.name} has stored everything after {delays[-1]:.1f} s")

    assert restored_names(store) == names
    assert [name for (name,) in cluster.primary.query("SELECT name FROM t ORDER BY id")] == names
    # With a lower priority, a busy site would starve the backup.
    (backup,) = cluster.primary.processes("backup")
    assert backup.nice() == cluster.primary.litefs_process().nice()
    check_duration(max(delays), below=LIMIT)


@pytest.mark.exhaustive
def test_copy_beside_the_running_cluster(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """The images contain RUN_PATH, too, and all transactions."""
    url = f"file://{tmp_path}/store"
    site, copy = (make_cluster(3, tmp_path / name, BACKUP=url, tables=False) for name in ("site", "copy"))
    site.start()
    add_names(site.primary, "site")
    site.wait_equal()
    wait_until_stored(site.primary)
    for original, node in zip(site.nodes, copy.nodes, strict=True):
        shutil.copytree(original.data, node.data)
        node.run_path.mkdir(mode=0o700, parents=True, exist_ok=True)
        shutil.copy(original.run_path / cluster_token.NAME, node.run_path)

    copy.start()
    add_names(copy.primary, "copy")
    wait_until_decided(copy.primary)
    assert is_held_back(copy.primary)
    # An election within the copy changes nothing.
    copy.promote(copy.replica)
    wait_until_decided(copy.primary)
    assert is_held_back(copy.primary)
    add_names(site.primary, "more")
    wait_until_stored(site.primary)
    assert restored_names(BackupStore(f"{url}/{DATABASE}")) == ["site", "more"]


@pytest.mark.exhaustive
def test_a_witness_vouches_only_for_current_disks(start_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = start_cluster(3, witnesses=1, BACKUP=f"file://{tmp_path}/store")
    store = BackupStore(f"file://{tmp_path}/store/{DATABASE}")
    add_names(cluster.primary, "a")
    cluster.wait_equal()
    wait_until_stored(cluster.primary)
    for node in cluster.data_nodes:
        shutil.copytree(node.data, tmp_path / "images" / node.name)

    former = cluster.primary
    kill_primary_and_restart_standby(cluster)
    (primary,) = cluster.others(former)
    primary.wait_for(primary.is_primary, "the standby is the primary")
    add_names(primary, "b")
    wait_until_decided(primary)
    assert not is_held_back(primary)
    cluster.start()
    cluster.wait_equal()
    manifest = read_manifest(store)
    assert manifest is not None

    for node in [former, primary]:
        node.stop()
    for node in cluster.data_nodes:
        shutil.rmtree(node.data)
        shutil.copytree(tmp_path / "images" / node.name, node.data)
        node.start()
    cluster.wait_voting()
    former.wait_for(lambda: former.lease_status().get("refusal"), "the record keeps the image from the lease")
    former.succeed("litefs_promote", former.name, "--accept-data-loss", "--noinput")
    former.wait_for(lambda: backup_status(former).needs_decision, "the node refuses")
    assert cluster_token.read_primary_token(former.run_path) != manifest.cluster_token
    assert restored_names(store) == ["a", "b"]
