"""The unmodified Litestream restores each moment of a backup."""

import random
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import pytest

from litefs_django.backup import owner
from litefs_django.backup.catalog import Catalog
from litefs_django.backup.maintenance import Maintenance
from litefs_django.backup.store import BackupStore, database_url
from tests.system.programs.backup.litestream import litestream_restore
from tests.unit.backup.simulation import Node
from tests.unit.backup.transactions import Transactions, in_rollback_mode, restored, split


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


def commit(history: Transactions, database: Path) -> None:
    """Write what has changed in the database as the next transaction."""
    pages = split(database.read_bytes(), history.page_size)
    history.commit({at: page for at, page in pages.items() if history.pages.get(at) != page}, len(pages))


@pytest.mark.parametrize(("url", "page_size"), [("file", 512), ("s3", 4096), ("file", 65536)], indirect=["url"])
def test_each_moment(url: str, tmp_path: Path, page_size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also across a failover that loses transactions."""
    monkeypatch.setattr(owner, "WRITE_INTERVAL", 0.0)
    choose, database, target = random.Random(page_size), tmp_path / "source", tmp_path / "restored"
    url = database_url(url, "my 100%41 säfe.sqlite3")
    with closing(sqlite3.connect(database)) as connection:
        connection.execute(f"PRAGMA page_size = {page_size}")
        connection.execute("CREATE TABLE t (value BLOB)")
    node = Node(tmp_path / "first", BackupStore(url), Transactions(tmp_path / "first/ltx", page_size))
    commit(node.disk, database)
    node.tick()
    states = {}
    for number in range(20):
        if number in (0, 19):
            time.sleep(1)  # Litestream reads from S3 in which seconds the backup begins and ends
        if number == 10:
            node = node.replica("second", until=node.disk.last - 2)
            database.write_bytes(node.disk.states[-1])
            node.tick()
        assert node.backup is not None
        change(database, choose)
        commit(node.disk, database)
        node.backup.finish(0)
        if choose.random() < 0.1:
            node.backup.base = 0
        if choose.random() < 0.3:
            Maintenance(node.backup, node.keep, node.disk.snapshot).run()  # a new one merges at once
        time.sleep(0.01)
        states[time.time()] = node.disk.states[-1]
        time.sleep(0.01)
    for at in (list(states)[number] for number in (0, 5, 12, 18)):
        assert litestream_restore(url, target, at) == states[at]
        assert restored(node.store, target, at) == in_rollback_mode(states[at])
    assert litestream_restore(url, target) == node.disk.states[-1]
    assert [history.number for history in Catalog(node.store).histories] == [0, 1]
