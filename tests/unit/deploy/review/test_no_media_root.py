"""Django accepts `MEDIA_ROOT = None` in a site that keeps its uploads elsewhere."""

from pathlib import Path

import pytest
from django.core.files.storage import FileSystemStorage
from django.db.models import FileField
from pytest_django import Settings

from litefs_django.checks.storages import media_prefixes
from litefs_django.deploy.review import app_checks, description
from litefs_django.files import actions


@pytest.fixture(autouse=True)
def no_media_root(settings: Settings) -> None:
    settings.MEDIA_ROOT = None


def test_the_description(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    field = FileField(name="scan", upload_to="scans/", storage=FileSystemStorage(tmp_path))
    monkeypatch.setattr(app_checks, "file_fields", lambda: [field])
    assert description._not_uploads([tmp_path]) == []
    assert list(app_checks._unsigned_prefixes()) == []
    assert media_prefixes() == {}


def test_names_in_rows() -> None:
    assert actions._normalized("a//b") == "a/b"
