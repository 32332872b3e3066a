import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from pytest_django import DjangoDbBlocker

from litefs_django.deploy.node_settings import MEDIA
from litefs_django.directories import database
from litefs_django.directories.store import Store


@pytest.fixture
def store(tmp_path: Path, django_db_blocker: DjangoDbBlocker, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    """An empty shared directory in a plain database file, without a mount."""
    monkeypatch.setattr(
        "litefs_django.conf.site_conf.get_settings", lambda: SimpleNamespace(data_path=tmp_path, run_path=tmp_path)
    )
    with django_db_blocker.unblock(), database.plain_file(tmp_path / database.NAME):
        store = Store(MEDIA)
        store.sweep()  # creates the tables
        yield store


def content_of(store: Store, path: str) -> bytes | None:
    entry = store.find(path)
    return None if entry is None else store.read(entry, 0, entry.size)


def write_version_1(path: Path, directory: str) -> Path:
    """Create a database with tables of version 1, which has the file "/ü/d/a"."""
    with closing(sqlite3.connect(path)) as connection, connection:
        for sql in (*database.MIGRATIONS[0], "PRAGMA user_version = 1"):
            connection.execute(sql)
        rows = [("", "", 0o40755, 0, None), ("", "ü", 0o40755, 0, None), ("/ü", "d", 0o40755, 0, None)]
        for row in (*rows, ("/ü/d", "a", 0o100644, 3, "content")):
            connection.execute("INSERT INTO litefs_entries VALUES (?, ?, ?, ?, ?, 0, 0, ?)", (directory, *row))
        connection.execute("INSERT INTO litefs_chunks VALUES (1, 'content', 0, ?)", [b"old"])
    return path
