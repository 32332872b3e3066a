"""The local files that a mount hides."""

from __future__ import annotations

import errno
import os
import time
from pathlib import Path
from typing import Any
from unittest.mock import DEFAULT, Mock

import pytest

from litefs_django.directories import calls, copying, database, local_files
from litefs_django.directories.database import CHUNK_SIZE
from litefs_django.directories.store import PART_SIZE, Store
from litefs_django.ipc import shared_mounts
from tests.unit.directories.conftest import content_of


@pytest.fixture
def local(tmp_path: Path) -> Path:
    path = tmp_path / "media"
    path.mkdir()
    return path


def start(store: Store, local: Path) -> None:
    assert local_files.bring_along_once(store, local, f"{local}/")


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


def fill(local: Path, contents: dict[str, bytes]) -> None:
    for name, content in contents.items():
        (local / name).parent.mkdir(parents=True, exist_ok=True)
        (local / name).write_bytes(content)


def stored(store: Store) -> dict[str, bytes | None]:
    entries = store.query(lambda tree: list(tree.descendants("")))
    return {path[1:]: content_of(store, path) for path, entry in entries if not entry.is_directory}


def test_small_files_share_a_commit(store: Store, local: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    contents = {f"{number % 3}/d/{number}": os.urandom(number) for number in range(50)}
    contents |= {"chunks": os.urandom(2 * CHUNK_SIZE + 1), "large": os.urandom(PART_SIZE + 1)}
    fill(local, contents)
    os.utime(local / "chunks", ns=(0, 5))
    (local / "chunks").chmod(0o440)
    run = Mock(wraps=calls.run)
    monkeypatch.setattr(calls, "run", run)
    start(store, local)
    assert stored(store) == contents
    assert [call.args[1] for call in run.call_args_list] == ["add_part", "store", "add_files", "add_marks"]
    entry: Any = store.find("/chunks")
    assert (entry.mode, entry.modified) == (0o100640, 5)


def test_a_batch_replaces_nothing_and_brings_nothing_back(store: Store, local: Path, tmp_path: Path) -> None:
    fill(tmp_path / "first", {"taken": b"shared", "parent": b"a file", "deleted": b"1"})
    copying.bring_along(store, tmp_path / "first")
    fill(local, {"taken": b"local", "parent/child": b"child", "new": b"new"})
    brought = copying.bring_along(store, local)
    assert (brought.copied, list(brought.renamed), list(brought.failures)) == (["new"], ["taken"], ["parent/child"])
    assert content_of(store, f"/{brought.renamed['taken']}") == b"local"
    store.change("remove", f"/{brought.renamed['taken']}", False)
    assert not copying.bring_along(store, local).renamed
    store.change("remove", "/deleted", False)
    fill(tmp_path / "last", {"deleted": b"2", "last": b"last"})
    copying.bring_along(store, tmp_path / "last")
    assert stored(store) == {"taken": b"shared", "parent": b"a file", "new": b"new", "last": b"last"}


def test_an_interrupted_copy_continues(store: Store, local: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(local, contents := dict.fromkeys("abcde", b"-"))
    monkeypatch.setattr(copying, "_BATCH_FILES", 2)
    with monkeypatch.context() as patch:
        patch.setattr(calls, "run", Mock(wraps=calls.run, side_effect=[DEFAULT, OSError(errno.EROFS, "")]))
        assert not local_files.bring_along_once(store, local, f"{local}/")
    assert copying.bring_along(store, local).copied == ["c", "d", "e"]
    assert stored(store) == contents


def test_a_link_to_an_outer_directory_is_reported_at_each_start_without_another_copy(
    store: Store, local: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (local / "link").symlink_to(local.parent)
    start(store, local)
    monkeypatch.delattr(copying, "bring_along")
    start(store, local)
    assert caplog.text.count("'link' in") == 2


def test_the_record_outlives_the_database(store: Store, local: Path) -> None:
    fill(local, {"a": b"a"})
    start(store, local)
    with database.plain_file(local.with_name("new.sqlite3")):
        start(store, local)
        assert stored(store) == {"a": b"a"}


def test_progress_within_a_large_file(
    store: Store, local: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    fill(local, {"a": bytes(3 * PART_SIZE)})
    monkeypatch.setattr(local_files, "_REPORT_INTERVAL", 0)
    caplog.set_level("INFO")
    start(store, local)
    assert caplog.text.count("0 of 1") == 4


def test_progress(
    store: Store, local: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    fill(local, dict.fromkeys("ab", b"-"))
    monkeypatch.setattr(local_files, "_REPORT_INTERVAL", 0)
    caplog.set_level("INFO")
    began = time.monotonic()
    start(store, local)
    assert f"copying the local files of {local}: 1 of 2" in caplog.messages
    assert shared_mounts.has_changed_since(tmp_path, began, shared_mounts.COPYING)
