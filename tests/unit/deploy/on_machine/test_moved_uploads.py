"""The move of uploads out of the database. tests/system/deploy/test_upgrade.py moves those of a real site."""

import errno
from pathlib import Path
from unittest.mock import patch

import pytest
from django.core.files.base import ContentFile
from pytest_django import Settings

from litefs_django.db.used_ids.upload_names import marker
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.node_settings import SHARED_STORAGE
from litefs_django.deploy.on_machine import moved_uploads
from litefs_django.deploy.on_machine.moved_uploads import check_uploads, move_uploads
from litefs_django.directories import copying
from litefs_django.directories.store import Store
from litefs_django.files.models import Chunk, MediaFile
from litefs_django.files.storage import CHUNK_SIZE, DatabaseStorage
from tests.unit.database import django_db_setup
from tests.unit.deploy.disk import write
from tests.unit.directories.conftest import content_of, store

__all__ = ["django_db_setup", "store"]

pytestmark = pytest.mark.django_db


def save(name: str, content: bytes = b"text") -> None:
    DatabaseStorage()._save(name, ContentFile(content))


def test_all_rows_become_files_and_marks(store: Store) -> None:
    large = bytes(range(256)) * (CHUNK_SIZE // 100)
    files = {"a/large": large, "a/empty": b"", "b//ü": b"text"}
    for name, content in files.items():
        save(name, content)
    MediaFile.objects.create(name=marker("a/deleted"))
    MediaFile.objects.create(name=None)  # an interrupted upload
    assert check_uploads() == len(large) + 4
    assert move_uploads() == 3
    assert [content_of(store, path) for path in ("/a/large", "/a/empty", "/b/ü")] == list(files.values())
    assert store.has_mark(marker("a/deleted"))
    assert (check_uploads(), Chunk.objects.count(), move_uploads()) == (None, 0, 0)


def test_the_rows_count_and_not_the_files_of_the_disk(store: Store, tmp_path: Path) -> None:
    copying.bring_along(store, write(tmp_path / "media", dict.fromkeys(["changed", "deleted", "replaced", "a"], "old")))
    for name in ("deleted", "replaced"):
        MediaFile.objects.create(name=marker(name))
    for name in ("changed", "replaced"):
        save(name, b"new")
    move_uploads()
    found = [content_of(store, path) for path in ("/changed", "/deleted", "/replaced", "/a")]
    assert found == [b"new", None, b"new", b"old"]


def test_an_interrupted_move_can_run_again(store: Store) -> None:
    for name in "ab":
        MediaFile.objects.create(name=marker(name))
        save(name)
    copy = moved_uploads._copy

    def copy_only_a(store: Store, file: MediaFile) -> None:
        if file.name != "a":
            raise OSError(errno.EROFS, "no primary")
        copy(store, file)

    with patch.object(moved_uploads, "_copy", copy_only_a), pytest.raises(DeployError, match="Run the command again"):
        move_uploads()
    assert move_uploads() == 2
    assert [content_of(store, path) for path in ("/a", "/b")] == [b"text", b"text"]


def test_an_unfinished_move_of_machine_format_11(store: Store, tmp_path: Path) -> None:
    save("copied")
    save("late")
    row = MediaFile.objects.get(name="copied")
    mark = f"row {row.pk} {row.created.timestamp()} copied"
    store.change("add_marks", [mark])
    copying.bring_along(store, write(tmp_path / "media", {"copied": "changed since"}))
    move_uploads()
    assert [content_of(store, path) for path in ("/copied", "/late")] == [b"changed since", b"text"]
    assert not store.has_mark(mark)


def test_the_check_names_what_a_directory_cannot_have() -> None:
    for name in ("a/b", "a//b", "a/b/c", "../d", "e" * 256, "damaged", "good"):
        save(name)
    Chunk.objects.filter(file__name="damaged").delete()
    with pytest.raises(DeployError) as raised:
        check_uploads()
    named = [line.split("'")[1] for line in str(raised.value).splitlines()[1:]]
    assert named == ["a/b", "a//b", "../d", "e" * 256, "damaged"]


def test_the_check_refuses_other_urls(settings: Settings) -> None:
    save("a")
    settings.STORAGES = {"default": {"BACKEND": SHARED_STORAGE, "OPTIONS": {"base_url": "/other/"}}}
    with pytest.raises(DeployError, match="would change the URLs"):
        check_uploads()
