"""Nodes with a damaged database heal themselves, or say why they cannot."""

from __future__ import annotations

import os
import signal
import sqlite3
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from litefs_django._litefs.backup.catalog import Catalog
from litefs_django._litefs.backup.errors import BackupError
from litefs_django._litefs.backup.restore import prove
from litefs_django._litefs.backup.store import BackupStore, database_url
from litefs_django._litefs.errors import SupervisorError
from litefs_django._litefs.peers.control import ask
from tests.cluster.run.conftest import StartNodes
from tests.cluster.run.damage import DAMAGE, TABLES, execute, flip
from tests.cluster.run.nodes import DATABASE, SupervisedNode, primary_of, raft_nodes, wait_equal
from tests.cluster.run.test_raft import others, status
from tests.machine import suspend

pytestmark = pytest.mark.cluster

HEALED = "copied the databases from the primary"
SECOND = "second.sqlite3"


def files(node: SupervisedNode, name: str = DATABASE) -> Path:
    return node.data / "dbs" / name


def start(nodes: Sequence[SupervisedNode]) -> SupervisedNode:
    """Start the nodes, and create the tables. Return the primary."""
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_for_line("app | ")
    primary = primary_of(nodes)
    execute(primary.mount / DATABASE, *TABLES)
    wait_equal(nodes)
    return primary


def wait_until_healed(node: SupervisedNode, count: int = 1) -> None:
    node.wait_for_line(HEALED, count)
    node.wait_for(node.is_up, "LiteFS is up")
    assert execute(node.mount / DATABASE, "SELECT value FROM cold") == ["unchanged"]
    assert os.listdir(node.data / "damaged").count(DATABASE) == 1


def wait_for_problem(node: SupervisedNode, text: str) -> None:
    """Wait until the log and litefs_status say why the node cannot heal, with the fix."""
    logged = node.wait_for_line(f"cannot replace the damaged database: {text}")
    found = status(node)
    assert not found["healthy"]
    assert any(logged[logged.index(text) :] in reason for reason in found["reasons"]), found["reasons"]


def wait_until_healthy(node: SupervisedNode) -> None:
    node.wait_for(lambda: status(node)["healthy"], "the cluster is healthy")


@pytest.fixture
def cluster(tmp_path: Path, litefs_binary: Path) -> Iterator[list[SupervisedNode]]:
    """Three nodes with Raft and a backup, not started."""
    with ExitStack() as stack:
        nodes = raft_nodes(3, tmp_path, litefs_binary, BACKUP=f"file://{tmp_path}/store", DRAIN_TIME=0)
        yield [stack.enter_context(node) for node in nodes]


@pytest.mark.slow
def test_raft_cluster(cluster: list[SupervisedNode], tmp_path: Path) -> None:
    """One cluster goes through all cases, because it starts slowly."""
    primary = start(cluster)
    store = BackupStore(database_url(f"file://{tmp_path}/store", DATABASE))
    wait_until_restorable(primary, store)

    # A transaction that does not give its checksum ends LiteFS on both replicas, and breaks the backup.
    overwrite_a_commit(primary)
    for node in others(cluster, primary):
        wait_until_healed(node)
    wait_until_restorable(primary, store)
    assert primary.found("storing a snapshot instead")
    assert not primary.found("is damaged")
    wait_until_healthy(primary)

    # Silent damage on the primary and on its standby.
    execute(primary.mount / DATABASE, "INSERT INTO t VALUES (1)")  # LiteFS would apply a snapshot again
    wait_equal(cluster)
    (standby,) = (node for node in cluster if node.name == primary.standby_name())
    (whole,) = others(others(cluster, primary), standby)
    for node in (primary, standby):
        DAMAGE["flipped byte"](files(node))
    wait_until_healed(primary)
    wait_until_healed(standby, 2)
    wait_until_healthy(whole)

    # The primary fails with a damaged WAL. The standby has the transactions in it.
    primary = primary_of(cluster)
    before = len(primary.found(HEALED))
    with closing(sqlite3.connect(primary.mount / DATABASE, isolation_level=None)) as connection:
        for sql in ("CREATE TABLE last (value)", "INSERT INTO last VALUES (1)", "INSERT INTO t VALUES (1)"):
            connection.execute(sql)
        wait_equal(cluster)
        flip(files(primary) / "wal", 1000)
        primary.litefs_process().kill()
    wait_until_healed(primary, before + 1)
    assert execute(primary.mount / DATABASE, "SELECT value FROM last") == [1]
    wait_until_healthy(primary)
    wait_until_restorable(primary_of(cluster), store)


@pytest.mark.slow
def test_a_damaged_replica_is_not_promoted(cluster: list[SupervisedNode]) -> None:
    primary = start(cluster)
    execute(primary.mount / DATABASE, "INSERT INTO t VALUES (1)")
    wait_equal(cluster)
    replica, _ = others(cluster, primary)
    DAMAGE["flipped byte"](files(replica))
    with pytest.raises(SupervisorError, match=f"{replica.name} has a damaged database"):
        ask(primary.run_path, "promote", node=replica.name, timeout=60)
    assert primary.is_primary()
    wait_until_healed(replica)


_DYING_WRITER = """
import sqlite3, sys
from tests.cluster.killed_writer import die_at_wal_index
connection = sqlite3.connect(sys.argv[1])
connection.execute("UPDATE killed SET n = 2")
die_at_wal_index()
connection.commit()
"""


def overwrite_a_commit(primary: SupervisedNode) -> None:
    """Kill a writer before SQLite knows its commit, the first one in the WAL. Then write with another one."""
    database = primary.mount / DATABASE
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        for sql in ("CREATE TABLE killed (n)", "INSERT INTO killed VALUES (1)", "PRAGMA wal_checkpoint(TRUNCATE)"):
            connection.execute(sql).fetchall()
        assert primary.popen([sys.executable, "-c", _DYING_WRITER, str(database)]).wait() == -signal.SIGKILL
        connection.execute("INSERT INTO t VALUES (2)")


def wait_until_restorable(primary: SupervisedNode, store: BackupStore) -> None:
    def is_restorable() -> bool:
        position = primary.detector.position(DATABASE)
        with suppress(BackupError):
            return position is not None and prove(Catalog(store)) == position.txid
        return False

    primary.wait_for(is_restorable, "the last transaction can be restored")


@pytest.mark.slow
def test_primary_is_not_replaced_by_an_older_copy(tmp_path: Path, litefs_binary: Path) -> None:
    with ExitStack() as stack:
        found = raft_nodes(3, tmp_path, litefs_binary, witnesses=1, DRAIN_TIME=0)
        *nodes, witness = [stack.enter_context(node) for node in found]
        witness.start_as_witness("lease | ")
        primary = start(nodes)
        (replica,) = others(nodes, primary)
        replica.stop()
        primary.wait_for_line("No other node receives writes")
        execute(primary.mount / DATABASE, "INSERT INTO t VALUES (1)")
        DAMAGE["flipped byte"](files(primary))
        primary.litefs_process().kill()
        replica.start()
        replica.wait_for_line("This node cannot become the primary: it lacks transactions")
        wait_for_problem(primary, "There is no primary with an undamaged copy.")
        assert not (primary.data / "damaged").exists()

        accepted = replica.run_command("litefs_promote", replica.name, "--accept-data-loss", "--noinput")
        assert accepted.returncode == 0, accepted.stdout
        wait_until_healed(primary)
        assert execute(primary.data / "damaged" / DATABASE / "database", "SELECT value FROM t") == [0, 1]


@pytest.mark.slow
def test_each_kind_of_damage_on_a_replica(start_nodes: StartNodes) -> None:
    primary, replica = nodes = start_nodes(2, DRAIN_TIME=0)
    start(nodes)
    execute(primary.mount / SECOND, *TABLES)
    wait_equal(nodes, SECOND)
    for count, damage in enumerate(DAMAGE.values(), 1):
        execute(primary.mount / DATABASE, "INSERT INTO t VALUES (1)")  # LiteFS would apply a snapshot again
        wait_equal(nodes)
        litefs = replica.litefs_process()
        suspend(litefs.pid)
        damage(files(replica))
        litefs.kill()
        wait_until_healed(replica, count)
        assert list((replica.data / "damaged" / DATABASE / "ltx").iterdir())
    assert not replica.found("clearing data files")

    # At the first start, with two databases, and without a primary.
    execute(primary.mount / DATABASE, "INSERT INTO t VALUES (1)")
    wait_equal(nodes)
    for node in (replica, primary):
        node.stop()
    for name in (DATABASE, SECOND):
        DAMAGE["flipped byte"](files(replica, name))
    replica.start()
    wait_for_problem(replica, "There is no primary with an undamaged copy.")
    assert (files(replica) / "database").exists()
    primary.start()
    wait_until_healed(replica)
    replica.wait_for_line("app | ")
    assert execute(replica.mount / SECOND, "SELECT value FROM cold") == ["unchanged"]
    assert sorted(os.listdir(replica.data / "damaged")) == [DATABASE, SECOND]
    wait_until_healthy(replica)


@pytest.mark.slow
def test_fixed_primary_keeps_its_data(start_nodes: StartNodes) -> None:
    primary, replica = nodes = start_nodes(2, DRAIN_TIME=0)
    start(nodes)
    DAMAGE["flipped byte"](files(primary))
    wait_for_problem(primary, "This node is the fixed primary.")
    execute(primary.mount / DATABASE, "INSERT INTO t VALUES (1)")
    wait_equal(nodes)

    primary.stop()
    DAMAGE["invalid header"](files(primary))
    primary.start()
    wait_for_problem(primary, "This node is the fixed primary.")
    assert (files(primary) / "database").exists()

    # The fix that litefs_status names.
    for node in nodes:
        node.stop()
    for node in (replica, primary):
        node.litefs["PRIMARY"] = replica.name
        node.start()
    wait_until_healed(primary)
    assert execute(primary.mount / DATABASE, "SELECT value FROM t") == [0, 1]
    wait_until_healthy(primary)


def test_node_without_its_copy_never_becomes_the_primary(node: SupervisedNode) -> None:
    """The state after a crash in the middle of healing. Even a fixed primary stays a replica."""
    node.start_and_wait()
    node.stop()
    (node.data / "damaged").mkdir()
    (node.data / "damaged" / ".copying").touch()
    node.start()
    node.wait_for(lambda: node.detector.lag() is None, "LiteFS is mounted")
    node.wait_for(lambda: ask(node.run_path, "status", timeout=30)["problems"], "the supervisor reports it")
    assert not node.detector.is_primary(DATABASE)
    assert not node.is_up()
    assert node.stop() == 0
