"""The backup of a cluster whose primary changes, and restores of each second with writes."""

from __future__ import annotations

import os
import signal
import sqlite3
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest

from litefs_django._litefs.backup.store import BackupStore
from tests.backup.transactions import restored
from tests.cluster.backup.litestream import litestream
from tests.cluster.backup.stored import wait_until_stored
from tests.cluster.run.nodes import DATABASE, SupervisedNode, primary_of, raft_nodes

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]

CHANGES = int(os.environ.get("LITEFS_TEST_CHANGES", "3"))
PRECISION = 0.05  # seconds between a row's time and that of its commit


@pytest.fixture
def url(tmp_path: Path) -> str:
    return f"file://{tmp_path}/store"


@pytest.fixture
def nodes(tmp_path: Path, litefs_binary: Path, url: str) -> Iterator[list[SupervisedNode]]:
    with ExitStack() as stack:
        nodes = [stack.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary, BACKUP=url)]
        for node in nodes:
            node.start()
        for node in nodes:
            node.wait_for(node.is_up, "LiteFS is up")
        yield nodes


def write(node: SupervisedNode, count: int) -> None:
    with closing(
        sqlite3.connect(f"file:{node.mount / DATABASE}?mode=rw", uri=True, isolation_level=None)
    ) as connection:
        for _ in range(count):
            with suppress(sqlite3.Error):
                connection.execute("INSERT INTO t VALUES (?)", (time.time(),))
            time.sleep(0.01)


def rows(path: Path) -> list[float]:
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        return [at for (at,) in connection.execute("SELECT at FROM t ORDER BY at")]


def change_primary(nodes: Sequence[SupervisedNode], number: int) -> None:
    primary = primary_of(nodes)
    match number % 3:
        case 0:
            other = next(node for node in nodes if node is not primary)
            # On a busy machine, a lease can expire meanwhile.
            other.wait_for(lambda: other.run_command("litefs_promote", other.name).returncode == 0, "it is promoted")
        case 1:
            primary.litefs_process().send_signal(signal.SIGKILL)
        case 2:
            primary.kill_all()
            write(primary_of([node for node in nodes if node is not primary]), 20)
            primary.start()
            primary.wait_for(primary.is_up, "it is back")


def restore_with_litestream(url: str, moment: float, target: Path) -> None:
    timestamp = datetime.fromtimestamp(moment, UTC).isoformat()
    subprocess.run([litestream(), "restore", "-timestamp", timestamp, "-o", target, url], check=True)


@pytest.mark.backup
def test_any_moment(nodes: list[SupervisedNode], url: str, tmp_path: Path) -> None:
    first = primary_of(nodes)
    with closing(sqlite3.connect(first.mount / DATABASE)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("CREATE TABLE t (at REAL)")
    wait_until_stored(nodes)
    for number in range(CHANGES):
        write(primary_of(nodes), 50)
        wait_until_stored(nodes)
        change_primary(nodes, number)
    write(primary_of(nodes), 20)
    primary = wait_until_stored(nodes)
    expected = rows(primary.mount / DATABASE)
    seconds = sorted({int(at) + 0.999 for at in expected if at < expected[-1] - 1})
    assert len(seconds) >= CHANGES
    for number, moment in enumerate(seconds):
        target = tmp_path / f"{number}.sqlite3"
        restore_with_litestream(f"{url}/{DATABASE}", moment, target)
        restored(BackupStore(f"{url}/{DATABASE}"), tmp_path / "restored", moment)
        found = rows(target)
        assert rows(tmp_path / "restored") == found
        assert found == expected[: len(found)]
        assert sum(at < moment - PRECISION for at in expected) <= len(found)
        assert len(found) <= sum(at < moment + PRECISION for at in expected)
