"""The backup of a cluster whose primary changes, and restores of each second with writes."""

import os
import sqlite3
import time
from contextlib import closing, suppress
from pathlib import Path

import pytest

from litefs_django.backup.store import BackupStore
from tests.support.backups import wait_until_stored
from tests.support.cluster import Cluster
from tests.support.damage import execute
from tests.support.fixtures import MakeCluster
from tests.support.node import DATABASE, Node
from tests.system.programs.backup.litestream import litestream_restore
from tests.unit.backup.transactions import restored

pytestmark = [pytest.mark.timeout(1200)]

CHANGES = int(os.environ.get("LITEFS_TEST_CHANGES", "3"))


def write(node: Node, count: int, ended: dict[float, float]) -> None:
    """Insert rows with the time at which their INSERT begins. Add to `ended` when each one has returned."""
    with closing(sqlite3.connect(f"file:{node.database()}?mode=rw", uri=True, isolation_level=None)) as connection:
        for _ in range(count):
            began = time.time()
            with suppress(sqlite3.Error):
                connection.execute("INSERT INTO t VALUES (?)", (began,))
            ended[began] = time.time()
            time.sleep(0.01)


def rows(path: Path) -> list[float]:
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        return [at for (at,) in connection.execute("SELECT at FROM t ORDER BY at")]


def change_primary(cluster: Cluster, number: int, ended: dict[float, float]) -> None:
    primary = cluster.primary
    match number % 3:
        case 0:
            cluster.promote(cluster.replica)
        case 1:
            primary.kill("litefs")
        case 2:
            primary.kill("all")
            write(cluster.primary, 20, ended)
            cluster.start()


def test_any_moment(start_cluster: MakeCluster, tmp_path: Path) -> None:
    url = f"file://{tmp_path}/store"
    cluster = start_cluster(BACKUP=url)
    execute(cluster.primary.database(), "CREATE TABLE t (at REAL)")
    wait_until_stored(cluster.primary)
    ended: dict[float, float] = {}
    for number in range(CHANGES):
        write(cluster.wait_settled(), 50, ended)
        cluster.wait_equal()
        wait_until_stored(cluster.primary)
        change_primary(cluster, number, ended)
    write(cluster.wait_settled(), 20, ended)
    wait_until_stored(cluster.primary)
    expected = rows(cluster.primary.database())
    seconds = sorted({int(at) for at in expected if at < expected[-1] - 1})
    assert len(seconds) >= CHANGES
    for second in seconds:
        target, moment = tmp_path / f"{second}.sqlite3", second + 0.999
        # Litestream leaves out a file whose time is exactly the moment.
        litestream_restore(f"{url}/{DATABASE}", target, moment + 0.0005)
        restored(BackupStore(f"{url}/{DATABASE}"), tmp_path / "restored", moment)
        found = rows(target)
        assert rows(tmp_path / "restored") == found
        assert found == expected[: len(found)]
        # Only an INSERT that is running at the end of the second may be on either side.
        assert sum(ended[at] < second + 1 for at in expected) <= len(found)
        assert len(found) <= sum(at < second + 1 for at in expected)
