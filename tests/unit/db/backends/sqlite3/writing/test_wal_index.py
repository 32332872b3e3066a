"""The version check of `wal_index.py`, on a plain file. tests/mount/backend/test_wal_index.py has real nodes.

There is only one version so far, and SQLite rejects any other. So the tests change the version that the backend knows.
"""

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from litefs_django.db.backends.sqlite3.writing import wal_index
from litefs_django.db.backends.sqlite3.writing.wal_index import WalIndex
from tests.unit.db.backends.sqlite3.test_database_file import database_file

HEADERS = 96  # bytes of both copies


class Database:
    """An open database in WAL mode, with one empty table."""

    def __init__(self, directory: Path) -> None:
        file = database_file(directory, RUN_PATH=str(directory / "run"), DATA_PATH=str(directory / "data"))
        with closing(sqlite3.connect(file.path)) as first:
            first.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (x)")
        self.connection = sqlite3.connect(file.path, isolation_level=None)
        assert self.rows() == 0
        self.index = WalIndex(file, directory.stat().st_dev)
        descriptor = file.find_descriptor("-shm", directory.stat().st_dev)
        assert descriptor is not None
        self.descriptor = descriptor

    def rows(self) -> int:
        return len(self.connection.execute("SELECT x FROM t").fetchall())

    def headers(self) -> bytes:
        return os.pread(self.descriptor, HEADERS, 0)

    def lose_commit(self) -> None:
        """Leave a second row in the WAL that is not in the index, like a writer that dies in its commit."""
        self.connection.execute("INSERT INTO t VALUES (1)")
        headers = self.headers()
        self.connection.execute("INSERT INTO t VALUES (2)")
        os.pwrite(self.descriptor, headers, 0)
        assert self.rows() == 1


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    opened = Database(tmp_path)
    with closing(opened.connection), closing(opened.index):
        yield opened


def test_size_is_stored_only_in_the_known_version(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    before = database.headers()
    with monkeypatch.context() as patch:
        patch.setattr(wal_index, "_KNOWN_VERSION", 1)
        database.index.store_size()
    assert database.headers() == before
    database.index.store_size()
    stored = database.headers()
    assert database.rows() == 0
    assert database.headers() == stored != before, "SQLite accepts the new header"


def test_only_the_known_version_is_repaired(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    """The write must fail: it would overwrite a transaction that the replicas have."""
    database.lose_commit()
    before = database.headers()
    with monkeypatch.context() as patch:
        patch.setattr(wal_index, "_KNOWN_VERSION", 1)
        with pytest.raises(sqlite3.OperationalError, match="the WAL index has the unknown version 3007000"):
            database.index.repair(timeout=1)
    assert database.headers() == before
    database.index.repair(timeout=1)
    assert database.rows() == 2
