"""A real node whose object storage is slow, full or unreachable, or answers some requests with errors."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

from litefs_django._litefs.backup.catalog import Catalog
from litefs_django._litefs.backup.errors import NotInBackup
from litefs_django._litefs.backup.overview import overview
from litefs_django._litefs.backup.status_file import BackupStatus, read
from litefs_django._litefs.backup.store import BackupStore, database_url
from tests.backup.transactions import restored
from tests.cluster.backup.object_storage import FaultyProxy, ObjectStorage, away, full, slow
from tests.cluster.run.nodes import DATABASE, SupervisedNode, static_nodes

pytestmark = [pytest.mark.cluster, pytest.mark.backup]

MAX_WRITE = 4.0  # seconds, on a busy machine. A write that waits for the storage would need much longer.


@pytest.fixture
def proxy(object_storage: ObjectStorage) -> Iterator[FaultyProxy]:
    with FaultyProxy(object_storage.endpoint) as proxy:
        yield proxy


@pytest.fixture
def store(object_storage: ObjectStorage, tmp_path: Path) -> BackupStore:
    return BackupStore(database_url(object_storage.url(tmp_path.name), DATABASE))


@pytest.fixture
def node(
    object_storage: ObjectStorage, proxy: FaultyProxy, tmp_path: Path, litefs_binary: Path
) -> Iterator[SupervisedNode]:
    """A single node with a table, whose transactions are stored."""
    url = object_storage.url(tmp_path.name, proxy.url)
    often = {"data": {"retention-monitor-interval": "1s"}}
    (node,) = static_nodes(1, tmp_path, litefs_binary, BACKUP=url, RETENTION=5, LITEFS_YML=often)
    with node:
        node.start_and_wait()
        with closing(sqlite3.connect(node.mount / DATABASE)) as connection:
            connection.execute("PRAGMA journal_mode = WAL")
            connection.execute("CREATE TABLE t (at REAL)")
        wait_until_stored(node)
        yield node


def status(node: SupervisedNode) -> BackupStatus:
    return read(node.run_path).get(DATABASE, BackupStatus())


def wait_until_stored(node: SupervisedNode) -> None:
    position = node.detector.position(DATABASE)
    assert position is not None
    node.wait_for(lambda: status(node).stored == position.txid, "everything is stored")


def write(node: SupervisedNode, seconds: float) -> float:
    """Write ten rows a second. Return the longest time of a write."""
    longest, end = 0.0, time.monotonic() + seconds
    with closing(sqlite3.connect(node.mount / DATABASE, isolation_level=None)) as connection:
        while time.monotonic() < end:
            began = time.monotonic()
            connection.execute("INSERT INTO t VALUES (?)", (time.time(),))
            longest = max(longest, time.monotonic() - began)
            time.sleep(0.1)
    return longest


def rows(path: Path) -> list[float]:
    with closing(sqlite3.connect(path)) as connection:
        return [at for (at,) in connection.execute("SELECT at FROM t ORDER BY at")]


def some_errors() -> Callable[[str], int | None]:
    """Return a fault: every third request fails."""
    numbers = count()
    return lambda method: 503 if next(numbers) % 3 == 0 else None


@pytest.mark.parametrize("fault", [slow, some_errors()], ids=["slow", "errors"])
def test_bad_storage(
    node: SupervisedNode, proxy: FaultyProxy, store: BackupStore, tmp_path: Path, fault: Callable[[str], int | None]
) -> None:
    """Everything is stored while the storage works badly."""
    proxy.fault = fault
    assert write(node, 5) < MAX_WRITE
    wait_until_stored(node)
    proxy.fault = lambda method: None
    restored(store, tmp_path / "restored")
    assert rows(tmp_path / "restored") == rows(node.mount / DATABASE)
    assert [each.gaps for each in overview(Catalog(store))] == [[]]


@pytest.mark.parametrize("fault", [away, full])
@pytest.mark.ci_variants("away")
def test_outage(
    node: SupervisedNode, proxy: FaultyProxy, store: BackupStore, tmp_path: Path, fault: Callable[[str], int | None]
) -> None:
    """If LiteFS has deleted transactions during an outage, the backup reports a gap, and continues with a snapshot."""
    write(node, 1)
    wait_until_stored(node)
    before = rows(node.mount / DATABASE)
    proxy.fault = fault
    began = time.time()
    assert write(node, 8) < MAX_WRITE
    node.wait_for(lambda: status(node).error, "the status contains the error")
    assert len(node.found("backup of db.sqlite3: ")) == 2, node.output()  # it began, and the error
    # The process keeps up to 16 seconds in its memory.
    while time.time() < began + 25:
        assert write(node, 1) < MAX_WRITE
    proxy.fault = lambda method: None
    wait_until_stored(node)
    node.wait_for(lambda: not status(node).error, "the status contains no error")
    write(node, 1)
    wait_until_stored(node)
    restored(store, tmp_path / "restored")
    assert rows(tmp_path / "restored") == (written := rows(node.mount / DATABASE))
    (found,) = overview(Catalog(store))
    ((start, end),) = found.gaps
    assert before[-1] <= start < began + 19 < began + 24 < end
    with pytest.raises(NotInBackup) as error:
        restored(store, tmp_path / "restored", began + 20)
    restored(store, tmp_path / "restored", error.value.before)
    kept = rows(tmp_path / "restored")
    assert kept == written[: len(kept)]
    assert start - 1 < kept[-1] <= start
