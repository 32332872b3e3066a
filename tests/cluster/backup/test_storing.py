"""The backup of real LiteFS nodes."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

import pytest

from litefs_django.backup import snapshot
from litefs_django.backup.catalog import Catalog
from litefs_django.backup.cluster_memory import ClusterMemory
from litefs_django.backup.database_backup import DatabaseBackup
from litefs_django.backup.discovery import why_absent
from litefs_django.backup.errors import NotInBackup
from litefs_django.backup.maintenance import Maintenance
from litefs_django.backup.node_record import NodeRecord
from litefs_django.backup.restore import prove
from litefs_django.backup.snapshot import Snapshot, take_snapshot
from litefs_django.backup.store import BackupStore
from litefs_django.backup.takeover import Successor
from tests.support.backups import restored_names
from tests.support.damage import execute
from tests.support.fixtures import MakeCluster
from tests.support.node import DATABASE, Node
from tests.support.plain import write

NUMBERS = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000) SELECT i FROM n"


@pytest.fixture
def store(tmp_path: Path) -> BackupStore:
    return BackupStore(f"file://{tmp_path}/store")


@pytest.fixture
def node(start_cluster: MakeCluster) -> Node:
    node = start_cluster(1, bare=True).primary
    write(node, "CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT)")
    return node


def backup_of(node: Node, store: BackupStore) -> tuple[DatabaseBackup, Maintenance]:
    """Return the backup after this node has taken it over."""
    ltx = node.data / "dbs" / DATABASE / "ltx"
    take = partial(take_snapshot, node.litefs_url, DATABASE, ltx, node.data)
    record = NodeRecord(node.data, DATABASE, store.url)
    backup = Successor(store, ltx, ClusterMemory(name=node.name, place=""), record).take_over(time.time())
    return backup, Maintenance(backup, 86400, take)


def txid(node: Node) -> int:
    position = node.position()
    assert position is not None
    return position.txid


@pytest.mark.exhaustive
def test_only_the_first_snapshot_excuses_a_delay(node: Node, store: BackupStore) -> None:
    backup, _ = backup_of(node, store)
    are_excused = []

    def take() -> AbstractContextManager[Snapshot]:
        are_excused.append(maintenance.copying_since is not None)
        return take_snapshot(node.litefs_url, DATABASE, node.data / "dbs" / DATABASE / "ltx", node.data)

    maintenance = Maintenance(backup, 86400, take)
    maintenance.run()
    assert maintenance.copying_since is None
    backup.request_snapshot()
    maintenance.run()
    assert are_excused == [True, False]


def test_any_moment(node: Node, store: BackupStore) -> None:
    backup, maintenance = backup_of(node, store)
    maintenance.run()
    moments = {}
    for number in range(10):
        write(node, f"INSERT INTO t (name) VALUES ('{number}')")
        backup.finish(0)
        time.sleep(0.01)
        moments[number] = time.time()
        time.sleep(0.01)
    maintenance.run()
    write(node, "DELETE FROM t")
    backup.finish(0)
    for number, moment in moments.items():
        assert restored_names(store, moment) == [str(each) for each in range(number + 1)]
    assert restored_names(store) == []
    assert prove(Catalog(store)) == txid(node)


@pytest.mark.slow
def test_snapshot_while_writing(node: Node, store: BackupStore) -> None:
    # More than 8 MB, which are sent in parts.
    write(node, f"INSERT INTO t (name) SELECT hex(randomblob(2000)) FROM ({NUMBERS})")
    backup, maintenance = backup_of(node, store)
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(execute, node.database(), *["INSERT INTO t (name) VALUES ('more')"] * 100)
        while not writing.done():
            backup.base = 0
            backup.store_new()
            maintenance.run()
    writing.result()
    backup.finish(0)
    assert restored_names(store)[-100:] == ["more"] * 100
    assert prove(Catalog(store)) == txid(node)


@pytest.mark.exhaustive
def test_a_deleted_database_expires(node: Node, store: BackupStore, monkeypatch: pytest.MonkeyPatch) -> None:
    backup, maintenance = backup_of(node, store)
    assert why_absent(Catalog(store), None, 86400) == "its backup has no snapshot"
    maintenance.run()
    later = time.time() + 3 * 86400
    with pytest.raises(NotInBackup):
        why_absent(Catalog(store), later, 86400)
    node.database().unlink()
    backup.finish(0)
    assert why_absent(Catalog(store), later, 86400) == "it was deleted"
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: later)
        maintenance.run()
    assert not maintenance.error
    assert [store.header(file).size for level in range(10) for file in store.files(level)] == [0]


@pytest.mark.exhaustive
def test_no_room_for_a_snapshot(node: Node, store: BackupStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """A snapshot does not fill the disk of LiteFS, and transactions are stored without it."""
    backup, maintenance = backup_of(node, store)
    monkeypatch.setattr(snapshot, "free_space", lambda path: 1 << 20)
    maintenance.run()
    assert "1 MB are free" in maintenance.error
    write(node, "INSERT INTO t (name) VALUES ('more')")
    backup.store_new()
    assert backup.needs_snapshot
    assert store.files(0)
