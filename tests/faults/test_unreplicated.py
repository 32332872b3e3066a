"""Without SYNCHRONOUS_MODE, the primary dies with transactions that no replica has."""

import sqlite3
from contextlib import ExitStack, closing
from itertools import pairwise
from pathlib import Path

import pytest

from litefs_django.backup.catalog import Catalog
from litefs_django.backup.litestream_format import SECOND
from litefs_django.backup.plan import plan
from litefs_django.backup.store import BackupStore
from litefs_django.health.status.collecting import cluster_status
from litefs_django.litefs.transaction_files import LtxFiles, checksum, checksum_before
from tests.support.backups import add_names, restored_names, wait_until_stored
from tests.support.fixtures import MakeCluster
from tests.support.health import in_sync
from tests.support.node import DATABASE
from tests.support.plain import names_in


def test_the_old_primary_saves_them(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(SYNCHRONOUS_MODE=False)
    old, (first, second) = cluster.primary, cluster.replicas
    add_names(old, "shared")
    cluster.wait_equal()
    old.wait_for(lambda: len(in_sync(old)) == 3, "all nodes are in sync")
    transactions = list(LtxFiles(old.data / "dbs" / DATABASE / "ltx").above(0))
    assert len(transactions) > 1
    assert all(checksum_before(after) == checksum(before) for after, before in pairwise(transactions))
    # The other nodes vote, but without LiteFS they receive no transactions.
    with first.paused("supervisor"), second.paused("supervisor"):
        for node in (first, second):
            node.kill("litefs")
        add_names(old, "alone")
        old.kill("all")
    add_names(cluster.wait_settled(), "another")
    cluster.start()
    cluster.wait_equal()

    old.wait_for_line("Unreplicated: 1 transaction of db.sqlite3")
    (found,) = old.report()["unreplicated"]
    assert (found["database"], found["count"]) == (DATABASE, 1)
    copy = Path(found["copy"])
    assert names_in(copy) == ["shared", "alone"]
    assert copy.stat().st_mode & 0o777 == 0o600
    assert "Unreplicated: 1 transaction of db.sqlite3" in first.run_command("litefs_status").stdout
    assert "Removed: 1 transaction of db.sqlite3" in old.succeed("litefs_status", "--dismiss")
    assert not cluster_status(old.settings).unreplicated
    assert not copy.exists()
    assert "nothing to dismiss" in old.succeed("litefs_status", "--dismiss")


@pytest.mark.exhaustive
def test_the_next_primary_continues_a_backup_that_has_them(start_cluster: MakeCluster, tmp_path: Path) -> None:
    """It needs no admin."""
    cluster = start_cluster(SYNCHRONOUS_MODE=False, BACKUP=f"file://{tmp_path}/store")
    old, replicas, store = cluster.primary, cluster.replicas, BackupStore(f"file://{tmp_path}/store/{DATABASE}")
    add_names(old, "a")
    cluster.wait_equal()
    wait_until_stored(old)
    old.wait_for(lambda: len(in_sync(old)) == 3, "all nodes are in sync")
    with ExitStack() as stack:
        for node in replicas:  # a reader keeps LiteFS from applying transactions
            reader = stack.enter_context(closing(sqlite3.connect(node.database(), isolation_level=None)))
            reader.execute("BEGIN")
            reader.execute("SELECT * FROM t").fetchall()
        add_names(old, "received", "lost", "also lost")
        wait_until_stored(old)
        moment = plan(Catalog(store)).end.time / SECOND  # the primary may die before it confirms a later one
        old.kill("all")
        for node in replicas:
            node.kill("litefs")
    add_names(cluster.wait_settled(), "b")
    wait_until_stored(cluster.primary)
    assert len(Catalog(store).histories) == 2
    assert restored_names(store, moment) == ["a", "received", "lost", "also lost"]
    assert "also lost" not in restored_names(store)
