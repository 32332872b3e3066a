"""The backup of real LiteFS nodes."""

from __future__ import annotations

import shutil
import sqlite3
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest

from litefs_django._litefs.backup import snapshot
from litefs_django._litefs.backup.database_backup import BackupOwner, DatabaseBackup
from litefs_django._litefs.backup.restore import prove
from litefs_django._litefs.backup.snapshot import NoSnapshot, take_snapshot
from litefs_django._litefs.backup.store import BackupStore, Conflict
from tests.backup.history import restored
from tests.cluster.nodes import DATABASE, LiteFSNode, StaticCluster
from tests.cluster.plain import write

pytestmark = pytest.mark.cluster

NUMBERS = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000) SELECT i FROM n"


@pytest.fixture
def store(tmp_path: Path) -> BackupStore:
    return BackupStore(f"file://{tmp_path}/store")


def backup_of(node: LiteFSNode, store: BackupStore) -> DatabaseBackup:
    """Return the backup after this node has taken it over."""
    ltx = node.data / "dbs" / DATABASE / "ltx"
    take = partial(take_snapshot, f"http://127.0.0.1:{node.http_port}", DATABASE, ltx, node.data)
    backup = DatabaseBackup(store, ltx, BackupOwner(node.name, None, f"{time.monotonic_ns()}"), 86400, take)
    backup.take_over()
    return backup


def txid(node: LiteFSNode) -> int:
    position = node.position()
    assert position is not None
    return position.txid


def write_each(node: LiteFSNode, names: Iterable[str]) -> None:
    for name in names:
        write(node, f"INSERT INTO t (name) VALUES ('{name}')")


def names(store: BackupStore, target: Path, at: float | None = None) -> list[str]:
    restored(store, target, at)
    with closing(sqlite3.connect(target)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        return [name for (name,) in connection.execute("SELECT name FROM t ORDER BY id")]


def test_any_moment(static_cluster: StaticCluster, store: BackupStore, tmp_path: Path) -> None:
    node = static_cluster.primary
    write(node, "CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT)")
    backup = backup_of(node, store)
    backup.maintain()
    moments = {}
    for number in range(10):
        write(node, f"INSERT INTO t (name) VALUES ('{number}')")
        backup.store_new()
        time.sleep(0.01)
        moments[number] = time.time()
        time.sleep(0.01)
    backup.maintain()
    write(node, "DELETE FROM t")
    backup.store_new()
    for number, moment in moments.items():
        assert names(store, tmp_path / "restored", moment) == [str(each) for each in range(number + 1)]
    assert names(store, tmp_path / "restored") == []
    assert prove(store) == txid(node)


def test_two_histories(litefs_binary: Path, store: BackupStore, tmp_path: Path) -> None:
    """Two nodes continue from the same data. The second one takes over, without the first one's last transactions."""
    with ExitStack() as stack:
        first, second = (StaticCluster(1, tmp_path / name, litefs_binary) for name in ("first", "second"))
        stack.enter_context(first)
        write(first.primary, "CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT)")
        write(first.primary, "INSERT INTO t (name) VALUES ('shared')")
        first.nodes[0].stop()
        shutil.copytree(first.nodes[0].data, second.nodes[0].data)
        first.start()
        stack.enter_context(second)
        backups = []
        moments: dict[float, list[str]] = {}
        for cluster, name in ((first, "lost"), (second, "kept")):
            backup = backup_of(cluster.primary, store)
            backup.maintain()
            for number in range(3):
                moments[time.time()] = ["shared", *(f"{name} {each}" for each in range(number))]
                time.sleep(0.01)
                write(cluster.primary, f"INSERT INTO t (name) VALUES ('{name} {number}')")
                backup.store_new()
            backups.append(backup)
            backup.maintain()
        write(first.primary, "INSERT INTO t (name) VALUES ('too late')")
        with pytest.raises(Conflict):
            backups[0].check_owner()
        for moment, expected in moments.items():
            if "lost 0" in expected:  # since then, the cluster has lost them
                expected = ["shared"]
            assert names(store, tmp_path / "restored", moment) == expected
        assert names(store, tmp_path / "restored") == ["shared", "kept 0", "kept 1", "kept 2"]


def test_snapshot_while_writing(static_cluster: StaticCluster, store: BackupStore, tmp_path: Path) -> None:
    node = static_cluster.primary
    write(node, "CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT)")
    # More than 8 MB, which are sent in parts.
    write(node, f"INSERT INTO t (name) SELECT hex(randomblob(2000)) FROM ({NUMBERS})")
    backup = backup_of(node, store)
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write_each, node, ["more"] * 100)
        while not writing.done():
            backup.needs_snapshot = True
            backup.store_new()
            backup.maintain()
    writing.result()
    while not backup.store_new():  # each second has its own file
        pass
    assert names(store, tmp_path / "restored")[-100:] == ["more"] * 100
    assert prove(store) == txid(node)


def test_no_room_for_a_snapshot(
    static_cluster: StaticCluster, store: BackupStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A snapshot does not fill the disk of LiteFS, and transactions are stored without it."""
    node = static_cluster.primary
    write(node, "CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT)")
    backup = backup_of(node, store)
    monkeypatch.setattr(snapshot, "free_space", lambda path: 1 << 20)
    with pytest.raises(NoSnapshot, match="1 MB are free"):
        backup.maintain()
    write(node, "INSERT INTO t (name) VALUES ('more')")
    backup.store_new()
    assert backup.needs_snapshot
    assert store.files(0)
