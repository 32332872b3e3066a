from __future__ import annotations

from collections.abc import Iterator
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
        "litefs_django.conf.get_settings", lambda: SimpleNamespace(data_path=tmp_path, run_path=tmp_path)
    )
    with django_db_blocker.unblock(), database.plain_file(tmp_path / database.NAME):
        store = Store(MEDIA)
        store.sweep()  # creates the tables
        yield store


def content_of(store: Store, path: str) -> bytes | None:
    entry = store.find(path)
    return None if entry is None else store.read(entry, 0, entry.size)
