"""The backup of real nodes that all restart."""

import shutil
from pathlib import Path

import pytest

from litefs_django.backup.store import BackupStore
from litefs_django.health.status.collecting import cluster_status
from tests.support.backups import add_names, backup_status, restored_names, wait_until_stored
from tests.support.fixtures import MakeCluster
from tests.support.node import DATABASE, Node

pytestmark = pytest.mark.slow


def counted(node: Node) -> float:
    return float(node.status().get("backup_delays", {}).get(DATABASE, {}).get("behind", 0))


def behind(node: Node) -> float:
    (report,) = node.wait_for(lambda: cluster_status(node.settings).backups, "the primary reports")
    return report.behind


@pytest.mark.exhaustive
def test_last_owner_returns_last(start_cluster: MakeCluster, tmp_path: Path) -> None:
    """Only the owner and the backup have the last row. The others restart twice without the owner."""
    cluster = start_cluster(3, BACKUP=f"file://{tmp_path}/backup", SYNCHRONOUS_MODE=False)
    owner = cluster.primary
    others = cluster.others(owner)
    add_names(owner, "everywhere")
    cluster.wait_equal()
    wait_until_stored(owner)
    for node in others:
        shutil.copytree(node.data / "dbs", tmp_path / "before" / node.name)
    add_names(owner, "lost")
    wait_until_stored(owner)
    # After the first node has gone, the owner would record that the second one has the row.
    with owner.paused("lease"):
        for node in others:
            node.clean_up()
    for node in others:
        shutil.rmtree(node.data / "dbs")
        (tmp_path / "before" / node.name).rename(node.data / "dbs")
    owner.stop()

    cluster.start(nodes=others)
    add_names(cluster.primary, "later")
    cluster.wait_for(lambda: min(map(counted, others)) >= 10, "the primary and its replica count the delay")
    for node in others:
        node.clean_up()
        shutil.rmtree(node.run_path)
    cluster.start(nodes=others)
    primary = cluster.primary
    assert behind(primary) >= 10
    primary.wait_for(lambda: f"once {owner.name} is back" in backup_status(primary).error, "the primary refuses")

    cluster.start()
    wait_until_stored(primary)
    assert restored_names(BackupStore(f"file://{tmp_path}/backup/{DATABASE}")) == ["everywhere", "later"]
    assert behind(primary) < 10
