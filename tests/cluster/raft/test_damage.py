"""Nodes with a damaged database heal themselves, or say why they cannot."""

import os
import signal
import sqlite3
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

from litefs_django.backup.catalog import Catalog
from litefs_django.backup.errors import BackupError
from litefs_django.backup.restore import prove
from litefs_django.backup.store import BackupStore, database_url
from litefs_django.cluster.peers.control import ask
from litefs_django.system.errors import SupervisorError
from tests.support.cluster import Cluster
from tests.support.damage import DAMAGE, TABLES, execute, files, flip, healing, start_with_tables, wait_for_obstacle
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.health import wait_until_healthy
from tests.support.node import DATABASE, Node

SECOND = "second.sqlite3"


def insert(cluster: Cluster) -> None:
    """Replicate a transaction. If its last one is a snapshot, LiteFS repairs a database by applying that again."""
    execute(cluster.primary.database(), "INSERT INTO t VALUES (1)")
    cluster.wait_equal()


@pytest.mark.slow
def test_raft_cluster(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """One cluster goes through all cases, because it starts slowly."""
    cluster = make_cluster(tables=False, LEASE_TTL=LONG_LEASE, BACKUP=f"file://{tmp_path}/store")
    primary = start_with_tables(cluster)
    first, second = cluster.replicas
    store = BackupStore(database_url(f"file://{tmp_path}/store", DATABASE))
    wait_until_restorable(primary, store)

    # A damaged replica is not promoted.
    insert(cluster)
    with healing(first):
        DAMAGE["flipped byte"](files(first))
        with pytest.raises(SupervisorError, match=f"{first.name} has a damaged database"):
            cluster.promote(first)
        assert primary.is_primary()
    wait_until_healthy(primary)

    # A transaction that does not give its checksum ends LiteFS on both replicas, and breaks the backup.
    with healing(first), healing(second):
        overwrite_a_commit(primary)
    wait_until_restorable(primary, store)
    assert primary.found("storing a snapshot instead")
    assert not primary.found("is damaged")
    wait_until_healthy(primary)

    # Silent damage on the primary and on its standby.
    insert(cluster)
    standby = cluster.standby
    with healing(primary), healing(standby):
        for node in (primary, standby):
            DAMAGE["flipped byte"](files(node))
    wait_until_healthy(primary)

    # The primary fails with a damaged WAL. The standby has the transactions in it.
    primary = cluster.wait_settled()
    with healing(primary), closing(sqlite3.connect(primary.database(), isolation_level=None)) as connection:
        for sql in ("CREATE TABLE last (value)", "INSERT INTO last VALUES (1)", "INSERT INTO t VALUES (1)"):
            connection.execute(sql)
        cluster.wait_equal()
        flip(files(primary) / "wal", 1000)
        primary.kill("litefs")
    assert execute(primary.database(), "SELECT value FROM last") == [1]
    wait_until_healthy(primary)
    wait_until_restorable(cluster.primary, store)


_DYING_WRITER = """
import sqlite3, sys
from tests.support.killed_writer import die_at_wal_index
connection = sqlite3.connect(sys.argv[1])
connection.execute("UPDATE killed SET n = 2")
die_at_wal_index()
connection.commit()
"""


def overwrite_a_commit(primary: Node) -> None:
    """Kill a writer before SQLite knows its commit, the first one in the WAL. Then write with another one."""
    database = primary.database()
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        for sql in ("CREATE TABLE killed (n)", "INSERT INTO killed VALUES (1)", "PRAGMA wal_checkpoint(TRUNCATE)"):
            connection.execute(sql).fetchall()
        assert primary.popen([sys.executable, "-c", _DYING_WRITER, str(database)]).wait() == -signal.SIGKILL
        connection.execute("INSERT INTO t VALUES (2)")


def wait_until_restorable(primary: Node, store: BackupStore) -> None:
    def is_restorable() -> bool:
        position = primary.position()
        with suppress(BackupError):
            return position is not None and prove(Catalog(store)) == position.txid
        return False

    primary.wait_for(is_restorable, "the last transaction can be restored")


@pytest.mark.exhaustive
def test_each_kind_of_damage_on_a_replica(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(2, election="static", tables=False)
    primary, replica = start_with_tables(cluster), cluster.replica
    execute(primary.database(SECOND), *TABLES)
    cluster.wait_equal(SECOND)
    for damage in DAMAGE.values():
        insert(cluster)
        with healing(replica), replica.paused("litefs"):
            damage(files(replica))
            replica.kill("litefs")
        assert list((replica.data / "damaged" / DATABASE / "ltx").iterdir())
    assert not replica.found("clearing data files")

    # At the first start, with two databases, and without a primary.
    insert(cluster)
    for node in (replica, primary):
        node.stop()
    for name in (DATABASE, SECOND):
        DAMAGE["flipped byte"](files(replica, name))
    replica.start()
    wait_for_obstacle(replica, "There is no primary with an undamaged copy.")
    assert (files(replica) / "database").exists()
    with healing(replica):
        primary.start()
    replica.wait_ready()
    assert execute(replica.database(SECOND), "SELECT value FROM cold") == ["unchanged"]
    assert sorted(os.listdir(replica.data / "damaged")) == [DATABASE, SECOND]
    wait_until_healthy(replica)


def test_fixed_primary_keeps_its_data(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(2, election="static", tables=False)
    primary, replica = start_with_tables(cluster), cluster.replica
    DAMAGE["flipped byte"](files(primary))
    assert ask(primary.run_path, "check", timeout=30), "it finds the damage"
    wait_for_obstacle(primary, "This node is the fixed primary.")
    insert(cluster)

    primary.stop()
    DAMAGE["invalid header"](files(primary))
    primary.start()
    wait_for_obstacle(primary, "This node is the fixed primary.")
    assert (files(primary) / "database").exists()

    # The fix that litefs_status names.
    for node in cluster.nodes:
        node.stop()
    with healing(primary):
        for node in (replica, primary):
            node.litefs["PRIMARY"] = replica.name
            node.start()
    assert execute(primary.database(), "SELECT value FROM t") == [0, 1]
    del primary.settings  # cached with the other PRIMARY
    wait_until_healthy(primary)


@pytest.mark.exhaustive
def test_node_without_its_copy_never_becomes_the_primary(start_cluster: MakeCluster) -> None:
    """The state after a crash in the middle of healing. Even a fixed primary stays a replica."""
    (node,) = start_cluster(1, election="static", tables=False).nodes
    node.stop()
    (node.data / "damaged").mkdir()
    (node.data / "damaged" / ".copying").touch()
    node.start()
    node.wait_for(lambda: node.detector.lag() is None, "LiteFS is mounted")
    node.wait_for(lambda: node.status().get("problems"), "the supervisor reports it")
    assert not node.detector.is_primary(DATABASE)
    assert not node.is_up()
    assert node.stop() == 0
