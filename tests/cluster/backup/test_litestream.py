"""The unmodified Litestream restores each moment of a backup."""

from __future__ import annotations

import random
import sqlite3
import subprocess
import time
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

from litefs_django._litefs.backup import database_backup
from litefs_django._litefs.backup.restore import plan, restore
from litefs_django._litefs.backup.store import BackupStore, database_url
from tests.backup.history import History, in_rollback_mode, split
from tests.cluster.backup.litestream import litestream

pytestmark = [pytest.mark.cluster, pytest.mark.backup]


def change(database: Path, choose: random.Random) -> None:
    """Change the database in one transaction, which can also make it smaller."""
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        match choose.randrange(4):
            case 0:
                connection.execute("DELETE FROM t WHERE rowid % 3 > 0")
                connection.execute("VACUUM")
            case _:
                values = [(choose.randbytes(choose.choice([10, 3000])),) for _ in range(choose.randint(1, 40))]
                connection.execute("BEGIN")
                connection.executemany("INSERT INTO t VALUES (?)", values)
                connection.execute("COMMIT")


def commit(history: History, database: Path) -> None:
    """Write what has changed in the database as the next transaction."""
    pages = split(database.read_bytes(), history.page_size)
    history.commit({at: page for at, page in pages.items() if history.pages.get(at) != page}, len(pages))


@pytest.mark.parametrize("page_size", [512, 4096, 65536])
def test_each_moment(url: str, tmp_path: Path, page_size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(database_backup, "_INTERVALS", {1: 0.0, 2: 0.0, 3: 0.0})
    choose, database = random.Random(page_size), tmp_path / "source"
    url = database_url(url, "my 100%41 säfe.sqlite3")
    with closing(sqlite3.connect(database)) as connection:
        connection.execute(f"PRAGMA page_size = {page_size}")
        connection.execute("CREATE TABLE t (value BLOB)")
    history = History(tmp_path / "ltx", page_size)
    commit(history, database)
    store = BackupStore(url)
    backup = history.backup(store)
    moments = []
    for number in range(20):
        if number in (0, 19):
            time.sleep(1)  # Litestream reads from S3 in which seconds the backup begins and ends
        change(database, choose)
        commit(history, database)
        backup.store_new()
        if choose.random() < 0.3:
            backup.maintain()
        backup.needs_snapshot = choose.random() < 0.1
        time.sleep(0.01)
        moments.append(time.time())
        time.sleep(0.01)
    for number in (0, 5, 12, 18):
        target = tmp_path / f"{number}.sqlite3"
        timestamp = datetime.fromtimestamp(moments[number], UTC).isoformat()
        subprocess.run([litestream(), "restore", "-timestamp", timestamp, "-o", target, url], check=True)
        assert target.read_bytes() == history.states[number + 1]
        restore(store, plan(store, moments[number]), target, lambda done, total: None)
        assert target.read_bytes() == in_rollback_mode(history.states[number + 1])
    newest = tmp_path / "newest"
    subprocess.run([litestream(), "restore", "-o", newest, url], check=True)
    assert newest.read_bytes() == history.states[-1]
