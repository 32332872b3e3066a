"""litefs_shrink while visitors write, and the backup across it."""

from pathlib import Path

import pytest

from tests.cluster.backup.test_accidents import names, store
from tests.support.backups import wait_until_stored
from tests.support.commands import succeed
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.plain import select, write
from tests.support.traffic import Traffic


@pytest.mark.exhaustive
def test_visitors_and_the_backup(start_cluster: MakeCluster, tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    cluster = start_cluster(server="gunicorn", BACKUP=f"file://{tmp_path}/store", LEASE_TTL=LONG_LEASE)
    primary = cluster.primary
    before = store(primary, "before")
    write(primary, "CREATE TABLE large AS SELECT randomblob(5000000)")
    write(primary, "DROP TABLE large")
    with Traffic(cluster.nodes) as traffic:
        traffic.wait_for_writes()
        assert "has shrunk from 5." in succeed(primary, "litefs_shrink", "--noinput")
        traffic.wait_for_writes()
        cluster.promote(successor := cluster.replica)
        traffic.wait_for_writes()
    traffic.check(cluster)
    assert all(select(node.database(), "PRAGMA page_count")[0] < 500 for node in cluster.nodes)
    store(successor, "after")
    wait_until_stored(successor)
    assert (names(tmp_path, before), names(tmp_path)) == (["before"], ["before", "after"])
    cluster.wait_for(lambda: successor.run_command("litefs_status").returncode == 0, "it is healthy")
