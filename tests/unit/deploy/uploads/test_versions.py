"""The versions of names in a shared directory's database, and the return of single files from a copy of it."""

import shutil
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
from django.core.management import CommandError

from litefs_django.conf import site_conf
from litefs_django.data.restored_files import Place, Result, find_place, put_back
from litefs_django.db.used_ids.carrying import carry_over
from litefs_django.db.used_ids.upload_names import marker
from litefs_django.directories import copying, database
from litefs_django.directories.changes import ANY_FILE
from litefs_django.directories.store import Store
from litefs_django.directories.tree import TreeEntry
from tests.unit.directories.conftest import content_of, store

__all__ = ["store"]


def save(store: Store, name: str, content: bytes = b"text") -> int:
    """Store a file, and return the version of its name."""
    with tempfile.TemporaryFile() as file:
        file.write(content)
        file.flush()
        copying.put(
            store, name, file, TreeEntry(stat.S_IFREG | 0o640, len(content), 5, 0, None), replaces=ANY_FILE, mark=""
        )
    return version(store, name)


def version(store: Store, name: str) -> int:
    return store.query(lambda tree: tree.name_version(marker(name))) or 0


def back_up(tmp_path: Path) -> Path:
    database.close()
    return Path(shutil.copy(tmp_path / database.NAME, tmp_path / "backup"))


def test_each_file_of_a_name_has_its_own_version(store: Store) -> None:
    assert save(store, "d/a", b"") == save(store, "d/a") == 0
    versions = [0, save(store, "d/a")]
    store.change("set_attributes", "/d/a", 0o600, 7)
    assert version(store, "d/a") == versions[-1]
    store.change("remove", "/d/a", False)
    versions.append(version(store, "d/a"))
    assert save(store, "d/a") == versions[-1]
    save(store, "b")
    store.change("rename", "/b", "/d/a")
    versions.append(version(store, "d/a"))
    store.change("rename", "/d", "/e")
    versions.append(save(store, "d/a"))
    assert len(set(versions)) == 5


def test_a_name_that_an_earlier_format_has_deleted(store: Store) -> None:
    save(store, "kept")
    save(store, "new/a")
    store.change("add_marks", [marker("deleted"), marker("kept"), marker("moved/a")])
    store.change("rename", "/new", "/moved")
    assert version(store, "kept") == 0
    assert save(store, "deleted") != 0
    assert version(store, "moved/a") != 0


def test_a_restore_repeats_no_version(store: Store, tmp_path: Path) -> None:
    save(store, "kept")
    kept = save(store, "kept")
    save(store, "free")
    store.change("remove", "/free", False)
    copy = back_up(tmp_path)
    undone = {name: save(store, name) for name in ("kept", "free", "new")}
    database.close()
    carry_over(tmp_path / database.NAME, copy)
    copy.replace(tmp_path / database.NAME)
    assert version(store, "kept") == kept
    assert all(save(store, name) != used for name, used in undone.items())


@pytest.fixture
def nested(store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Return to the plain file of `store` after each use of another one. A node returns to LiteFS."""
    plain_file = database.plain_file

    @contextmanager
    def other_file(path: Path) -> Iterator[None]:
        try:
            with plain_file(path):
                yield
        finally:
            monkeypatch.setattr(database, "_file", tmp_path / database.NAME)

    monkeypatch.setattr(database, "plain_file", other_file)


@pytest.mark.usefixtures("nested")
def test_a_directory_returns_and_replaces_nothing(store: Store, tmp_path: Path) -> None:
    for name in ("d/deleted", "d/changed", "d/kept", "d2/other"):
        save(store, name)
    old = save(store, "d/deleted", b"second")
    store.change("make_directory", "/d/empty", 0o755)
    store.add_link("/d/link", b"kept", 0)
    copy = back_up(tmp_path)
    for path in ("/d/deleted", "/d/link", "/d/empty", "/d2/other"):
        store.change("remove", path, path == "/d/empty")
    save(store, "d/changed", b"newer")

    places = [Place(store.name, "/d", "media/d")]
    result = put_back(copy, places)
    assert (result.copied, result.present, list(result.failures)) == (2, 1, ["media/d/changed"])
    found = [content_of(store, path) for path in ("/d/deleted", "/d/changed", "/d/link", "/d/empty", "/d2/other")]
    assert found == [b"second", b"newer", b"kept", b"", None]
    assert version(store, "d/deleted") == old
    assert put_back(copy, places) == Result(0, 3, result.failures)


@pytest.mark.usefixtures("nested")
def test_a_missing_path_changes_nothing(store: Store, tmp_path: Path) -> None:
    save(store, "a")
    copy = back_up(tmp_path)
    store.change("remove", "/a", False)
    with pytest.raises(CommandError, match="'media/b' did not exist at that moment"):
        put_back(copy, [Place(store.name, "/a", "media/a"), Place(store.name, "/b", "media/b")])
    assert store.find("/a") is None


def test_paths_lead_to_their_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "media").symlink_to("kept")  # as in a release
    directories = [("uploads", tmp_path / "media"), ("assets", tmp_path / "data/assets")]
    monkeypatch.setattr(site_conf, "get_settings", lambda: SimpleNamespace(shared_directories=directories))
    monkeypatch.chdir(tmp_path)
    found = [find_place(path)[:2] for path in ("media/a/b", f"{tmp_path}/kept/a/", "data/assets")]
    assert found == [("uploads", "/a/b"), ("uploads", "/a"), ("assets", "")]
    with pytest.raises(CommandError, match=r"no shared directory.*: media, data/assets\."):
        find_place("media/../data/a")
