"""The local files that a mount hides."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from litefs_django.directories.store import Store
from tests.unit.directories.conftest import content_of

pytestmark = pytest.mark.usefixtures("libfuse")


@pytest.fixture
def local(tmp_path: Path) -> Path:
    path = tmp_path / "media"
    path.mkdir()
    return path


def start(store: Store, local: Path) -> None:
    from litefs_django.directories import process

    descriptor = os.open(local, os.O_RDONLY)
    try:
        assert process._bring_along(process.Mount(store.name, local, descriptor), store)
    finally:
        os.close(descriptor)


def test_old_files_are_moved_in_between_two_starts(store: Store, local: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old = local.with_name("old")
    old.mkdir()
    (old / "a").write_text("a")
    an_hour_later = time.time_ns() + 3600 * 10**9
    monkeypatch.setattr(time, "time_ns", lambda: an_hour_later)
    start(store, local)
    old.rename(local / "old")
    start(store, local)
    assert content_of(store, "/old/a") == b"a"


def test_an_empty_directory_is_brought_along_once(store: Store, local: Path) -> None:
    (local / "exports/daily").mkdir(parents=True)
    start(store, local)
    store.change("remove", "/exports/daily", True)
    (local / "a").touch()
    start(store, local)
    assert [path for path, _ in store.query(lambda tree: list(tree.descendants("")))] == ["/a", "/exports"]
