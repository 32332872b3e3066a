"""The local files that a mount hides."""

import errno
import os
import time
from pathlib import Path
from typing import Any
from unittest.mock import DEFAULT, Mock

import pytest

from litefs_django.directories import calls, copying, database, local_files
from litefs_django.directories.database import CHUNK_SIZE
from litefs_django.directories.local_files import LocalFiles
from litefs_django.directories.store import PART_SIZE, Store
from litefs_django.ipc import shared_mounts
from tests.support.damage import execute
from tests.unit.directories.conftest import content_of


@pytest.fixture
def local(tmp_path: Path) -> Path:
    path = tmp_path / "media"
    path.mkdir()
    return path


def try_to_share(store: Store, local: Path) -> LocalFiles:
    files = LocalFiles(store, local, f"{local}/")
    files.try_to_share()
    return files


def start(store: Store, local: Path) -> None:
    assert try_to_share(store, local).is_moved


def test_an_empty_directory_is_brought_along_once(store: Store, local: Path) -> None:
    (local / "exports/daily").mkdir(parents=True)
    start(store, local)
    store.change("remove", "/exports/daily", True)
    local.chmod(0o755)  # without root, it is sealed by its mode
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
        assert not try_to_share(store, local).is_copied
    assert sorted(os.listdir(local)) == list(contents)
    assert copying.bring_along(store, local).copied == ["c", "d", "e"]
    assert stored(store) == contents


def test_a_file_that_is_not_shared_stays_and_is_reported_at_each_start(
    store: Store, local: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (local / "link").symlink_to(local.parent)
    start(store, local)
    start(store, local)
    assert caplog.text.count("'link' in") == 2


def test_each_kind_of_original_is_moved_aside(store: Store, local: Path, tmp_path: Path) -> None:
    fill(tmp_path / "other", {"same": b"1", "different": b"1", "deleted": b"1"})
    copying.bring_along(store, tmp_path / "other")
    store.change("remove", "/deleted", False)
    contents = {"same": b"1", "different": b"2", "deleted": b"2", "d/new": b"2", "large": bytes(PART_SIZE + 1)}
    fill(local, contents)
    (local / "link").symlink_to("d/new")
    (local / "empty").mkdir()
    start(store, local)
    assert os.listdir(local) == []
    kept = tmp_path / "originals" / store.name
    assert {name: (kept / name).read_bytes() for name in contents} == contents
    assert os.readlink(kept / "link") == "d/new"


def test_the_originals_of_an_earlier_release_are_moved_aside(store: Store, local: Path, tmp_path: Path) -> None:
    fill(local, dict.fromkeys(["kept", "deleted", "changed"], b"old"))
    copying.bring_along(store, local)  # up to format 11, the originals stayed
    store.change("remove", "/deleted", False)
    store.change("store", "/changed", "id", 0, 0o100644, 0, None)
    began = time.monotonic()
    start(store, local)
    assert (os.listdir(local), stored(store)) == ([], {"kept": b"old", "changed": b""})
    assert not shared_mounts.has_changed_since(tmp_path, began, shared_mounts.NEW_FILES)


def test_originals_stay_until_a_commit_confirms_them(
    store: Store, local: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(local, {"a": b"a"})
    copying.bring_along(store, local)
    with monkeypatch.context() as patch:
        patch.setattr(calls, "run", Mock(side_effect=OSError(errno.EIO, "")))
        files = try_to_share(store, local)
    assert (files.is_copied, files.is_moved, os.listdir(local)) == (True, False, ["a"])
    files.try_to_share()
    assert (files.is_moved, os.listdir(local)) == (True, [])


def test_a_file_that_a_failover_has_lost_is_copied_again(
    store: Store, local: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = calls.run

    def run_after_loss(directory: str, name: str, *rest: Any) -> calls.AppliedChange:
        if name == "add_marks":
            for table in ("entries", "marks"):
                execute(tmp_path / database.NAME, f"DELETE FROM litefs_{table}")
        return run(directory, name, *rest)

    fill(local, {"a": b"a"})
    with monkeypatch.context() as patch:
        patch.setattr(calls, "run", run_after_loss)
        files = try_to_share(store, local)
    assert (files.is_copied, os.listdir(local)) == (False, ["a"])
    files.try_to_share()
    assert (files.is_moved, stored(store)) == (True, {"a": b"a"})


def test_an_original_that_cannot_be_moved_is_reported(
    store: Store, local: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    fill(local, {"a": b"a"})
    (tmp_path / "originals").touch()
    start(store, local)
    assert (os.listdir(local), stored(store)) == (["a"], {"a": b"a"})
    assert "cannot move 1 originals" in caplog.text


def test_progress_within_a_large_file(
    store: Store, local: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    fill(local, {"a": bytes(3 * PART_SIZE)})
    monkeypatch.setattr(local_files, "_REPORT_INTERVAL", 0)
    caplog.set_level("INFO")
    start(store, local)
    assert caplog.text.count("0 of 1") == 5  # also after the move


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
    assert shared_mounts.has_changed_since(tmp_path, began, shared_mounts.NEW_FILES)
