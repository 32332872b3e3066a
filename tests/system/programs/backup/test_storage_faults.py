"""A real node whose object storage is slow, full or unreachable, or answers some requests with errors."""

import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

from litefs_django.backup.catalog import Catalog
from litefs_django.backup.errors import NotInBackup
from litefs_django.backup.overview import overview
from litefs_django.backup.store import BackupStore, database_url
from tests.support.backups import backup_status, wait_until_stored
from tests.support.damage import execute
from tests.support.fixtures import MakeCluster
from tests.support.node import DATABASE, Node
from tests.support.verdicts import check_duration
from tests.system.programs.backup.object_storage import FaultyProxy, ObjectStorage, away, full, slow
from tests.unit.backup.transactions import restored

MAX_WRITE = 4.0  # seconds, on a busy machine. A write that waits for the storage would need much longer.


@pytest.fixture
def proxy(object_storage: ObjectStorage) -> Iterator[FaultyProxy]:
    with FaultyProxy(object_storage.endpoint) as proxy:
        yield proxy


@pytest.fixture
def store(object_storage: ObjectStorage, tmp_path: Path) -> BackupStore:
    return BackupStore(database_url(object_storage.url(tmp_path.name), DATABASE))


@pytest.fixture
def node(object_storage: ObjectStorage, proxy: FaultyProxy, tmp_path: Path, start_cluster: MakeCluster) -> Node:
    """A single node with a table, whose transactions are stored."""
    url = object_storage.url(tmp_path.name, proxy.url)
    often = {"data": {"retention-monitor-interval": "1s"}}
    node = start_cluster(1, election="static", BACKUP=url, RETENTION=5, LITEFS_YML=often).primary
    execute(node.database(), "CREATE TABLE t (at REAL)")
    wait_until_stored(node)
    return node


def write(node: Node, seconds: float) -> None:
    """Write ten rows a second. No write may wait for the storage."""
    end = time.monotonic() + seconds
    with closing(sqlite3.connect(node.database(), isolation_level=None)) as connection:
        while time.monotonic() < end:
            began = time.monotonic()
            connection.execute("INSERT INTO t VALUES (?)", (time.time(),))
            check_duration(time.monotonic() - began, below=MAX_WRITE)
            time.sleep(0.1)


def rows(path: Path) -> list[float]:
    with closing(sqlite3.connect(path)) as connection:
        return [at for (at,) in connection.execute("SELECT at FROM t ORDER BY at")]


def some_errors() -> Callable[[str], int | None]:
    """Return a fault: every third request fails."""
    numbers = count()
    return lambda method: 503 if next(numbers) % 3 == 0 else None


@pytest.mark.exhaustive
def test_bad_storage(node: Node, proxy: FaultyProxy, store: BackupStore, tmp_path: Path) -> None:
    """Everything is stored while the storage works badly, and after it was full for a short time."""
    for fault in (slow, some_errors()):
        proxy.fault = fault
        write(node, 5)
        wait_until_stored(node)
    proxy.fault = lambda method: None
    node.wait_for(lambda: not backup_status(node).error, "the status contains no error")

    proxy.fault = full
    write(node, 1)
    node.wait_for(lambda: backup_status(node).error, "the status contains the error")
    proxy.fault = lambda method: None
    wait_until_stored(node)
    node.wait_for(lambda: not backup_status(node).error, "the status contains no error")
    restored(store, tmp_path / "restored")
    assert rows(tmp_path / "restored") == rows(node.database())
    assert [each.gaps for each in overview(Catalog(store))] == [[]]


@pytest.mark.parametrize("fault", [away])
def test_outage(
    node: Node, proxy: FaultyProxy, store: BackupStore, tmp_path: Path, fault: Callable[[str], int | None]
) -> None:
    """If LiteFS has deleted transactions during an outage, the backup reports a gap, and continues with a snapshot."""
    write(node, 1)
    wait_until_stored(node)
    before = rows(node.database())
    proxy.fault = fault
    began = time.time()
    write(node, 8)
    node.wait_for(lambda: backup_status(node).error, "the status contains the error")
    assert len(node.found("backup of db.sqlite3: ")) == 2, node.output()  # it began, and the error
    # The process keeps up to 16 seconds in its memory.
    write(node, began + 25 - time.time())
    proxy.fault = lambda method: None
    wait_until_stored(node)
    node.wait_for(lambda: not backup_status(node).error, "the status contains no error")
    write(node, 1)
    wait_until_stored(node)
    restored(store, tmp_path / "restored")
    assert rows(tmp_path / "restored") == (written := rows(node.database()))
    (found,) = overview(Catalog(store))
    ((start, end),) = found.gaps
    assert before[-1] <= start < began + 19 < began + 24 < end
    with pytest.raises(NotInBackup) as error:
        restored(store, tmp_path / "restored", began + 20)
    restored(store, tmp_path / "restored", error.value.before)
    kept = rows(tmp_path / "restored")
    assert kept == written[: len(kept)]
    assert start - 1 < kept[-1] <= start
