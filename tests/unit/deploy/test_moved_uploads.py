from __future__ import annotations

from pathlib import Path

import pytest
from django.core.files.base import ContentFile

from litefs_django.deploy.on_machine import moved_uploads
from litefs_django.directories import copying
from litefs_django.directories.store import Store
from litefs_django.files.storage import DatabaseStorage
from tests.unit.database import django_db_setup
from tests.unit.directories.conftest import content_of, store

__all__ = ["django_db_setup", "store"]

pytestmark = pytest.mark.django_db
storage = DatabaseStorage()


def test_an_upload_after_the_last_pass_is_not_lost(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    copy_uploads = moved_uploads.copy_uploads
    late = ["late"]

    def copy_and_upload(*, is_in_use: bool) -> None:
        copy_uploads(is_in_use=is_in_use)
        if late:
            storage.save(late.pop(), ContentFile(b"of the old release"))

    storage.save("early", ContentFile(b"early"))
    monkeypatch.setattr(moved_uploads, "copy_uploads", copy_and_upload)
    assert moved_uploads.delete_uploads() == 2
    assert [content_of(store, path) for path in ("/early", "/late")] == [b"early", b"of the old release"]
    assert moved_uploads.size_of_uploads() is None


def test_a_file_from_git_is_no_conflict_with_its_upload(store: Store, tmp_path: Path) -> None:
    (tmp_path / "media").mkdir()
    (tmp_path / "media/default.jpg").write_bytes(b"same")
    copying.bring_along(store, tmp_path / "media")
    storage.save("default.jpg", ContentFile(b"same"))
    assert moved_uploads.delete_uploads() == 1
    assert content_of(store, "/default.jpg") == b"same"
