"""The URLs of a deployed site's uploads, and what remains of a deleted one."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.core.checks import run_checks
from django.core.exceptions import SuspiciousFileOperation
from django.core.files.base import ContentFile
from django.core.files.uploadedfile import SimpleUploadedFile
from django.db import transaction
from django.db.models.fields.files import FieldFile, FileField
from django.test import AsyncClient, RequestFactory, modify_settings, override_settings

from litefs_django.db.handed_out.upload_names import marker
from litefs_django.files import read_only_copies, thumbnails
from litefs_django.files.deployed_storage import DeployedStorage
from litefs_django.files.deployed_views import uploaded_file
from litefs_django.files.models import MediaFile
from litefs_django.files.storage import DatabaseStorage
from tests.unit.files.deployed_site import deployed, download, form_for

pytestmark = pytest.mark.django_db
storage = DeployedStorage()


@pytest.fixture(autouse=True)
def deployed_settings(tmp_path: Path) -> Iterator[None]:
    with deployed(tmp_path):
        yield


def save(name: str, content: bytes = b"text") -> str:
    return storage.save(name, ContentFile(content))


def test_an_invalid_form_signs_no_imported_file() -> None:
    DatabaseStorage().save("passport.pdf", ContentFile(b"private"))
    files: Any = {"file": SimpleUploadedFile("passport.pdf", b"other")}
    form = form_for(storage, "papers")({}, files)
    assert not form.is_valid()
    assert download(form.instance.file.url) == 403


def test_a_new_thumbnail_is_signed() -> None:
    """easy-thumbnails returns such a file in the request that creates the thumbnail."""
    no_model: Any = SimpleNamespace()
    thumbnail: Any = FieldFile(no_model, FileField(storage=storage), save("a/b.png.80x80.png", b"small"))
    thumbnail._committed = False
    assert download(thumbnail.url) == b"small"


def test_a_later_request_does_not_get_a_deleted_name() -> None:
    url = storage.url(save("a/scan.pdf"))
    storage.delete("a/scan.pdf")
    assert download(url) == 404
    assert download(storage.url(save("a/scan.pdf", b"new"))) == b"new"
    assert download(url) == 404


def test_a_visitor_never_chooses_a_deleted_name() -> None:
    storage.delete(save("a/scan.pdf"))
    assert storage.save("a/scan.pdf", SimpleUploadedFile("scan.pdf", b"")) != "a/scan.pdf"


def test_a_name_that_is_used_and_deleted_during_an_upload() -> None:
    class Slow(ContentFile):  # type: ignore[type-arg]
        def chunks(self, chunk_size: int | None = None) -> Iterator[bytes]:
            MediaFile.objects.create(name=marker("a/slow.pdf"))
            yield b"text"

    assert storage.save("a/slow.pdf", Slow(b"")) != "a/slow.pdf"


def test_code_can_replace_its_own_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(thumbnails, "patterns", lambda: ["CACHE/*"])
    for name in ("public/a", "CACHE/a", "missing", "replaced"):
        storage.delete(save(name))
    assert save("replaced") == "replaced"
    assert not storage.exists("missing")
    for name in ("missing", "public/a", "CACHE/a"):
        assert save(name) == name


@pytest.mark.parametrize("is_field", [True, False])
def test_a_rolled_back_upload(is_field: bool) -> None:
    def upload() -> str:
        if is_field:
            return save(storage.generate_filename("a/scan.pdf"))
        return storage.save("a/scan.pdf", SimpleUploadedFile("scan.pdf", b""))

    with transaction.atomic():
        url = storage.url(upload())
        transaction.set_rollback(True)
    upload()
    assert download(url) == 404


def test_an_upload_that_is_lost_without_a_trace() -> None:
    url = storage.url(save(storage.generate_filename("a/scan.pdf")))
    MediaFile.objects.all().delete()
    save(storage.generate_filename("a/scan.pdf"))
    assert download(url) == 404
    assert storage.generate_filename("public/logo.png") == "public/logo.png"


def test_a_marker_cannot_be_deleted() -> None:
    with pytest.raises(SuspiciousFileOperation, match="records deleted names"):
        storage.delete(".deleted/0")


def test_deleting_by_path() -> None:
    path = storage.path(save("a/b.txt"))
    for derived in (f"{path}.thumbnail", os.path.dirname(path)):
        with pytest.raises(SuspiciousFileOperation, match="not the path of an upload"):
            storage.delete(derived)
    storage.delete(path)
    assert not os.path.exists(path)
    assert not storage.exists(path)
    assert download(storage.url("a/b.txt")) == 404


def test_a_sweep_spares_the_copies_in_use() -> None:
    paths = [Path(storage.path(save(name))) for name in ("deleted", "kept", "rolled back", "not committed")]
    MediaFile.objects.exclude(name="kept").delete()
    for path in paths[1:3]:
        os.utime(path.parent, (0, time.time() - 100))
    read_only_copies.sweep()
    assert [path.name for path in paths if path.exists()] == ["kept", "not committed"]


@pytest.mark.parametrize(
    ("media_url", "script", "expected"),
    [
        ("", None, "/media/"),
        ("/my%20files/", None, "/my%20files/"),
        ("https://files.site.test/up/", None, "https://files.site.test/up/"),
        ("https://elsewhere.test/", None, "https://site.test/media/"),
        ("/shop/media/", "/shop", "/shop/media/"),
        ("media/", "/shop/", "/shop/media/"),
    ],
)
def test_media_url(media_url: str, script: str | None, expected: str, django_assert_num_queries: Any) -> None:
    save("a/b.txt")
    with override_settings(MEDIA_URL=media_url, FORCE_SCRIPT_NAME=script):
        with django_assert_num_queries(0), override_settings(ROOT_URLCONF="not.imported.yet"):
            url = storage.url("a/b.txt")
        assert url.startswith(f"{expected}a/b.txt?")
        assert download(url.removeprefix("/shop")) == b"text"


def test_urls_that_001e453a_has_made() -> None:
    DatabaseStorage().save("a//b+ü.txt", ContentFile(b"old"))
    save("a/b+ü.txt")
    url = "/media/a//b+%C3%BC.txt?signature=wEvqSCJaih7APPWaPvXDwXRhwh4sDKButtluZKBGTYE"
    assert storage.url("a//b+ü.txt") == url
    assert download(url) == b"old"
    with override_settings(MEDIA_URL="/shop/media/", FORCE_SCRIPT_NAME="/shop"):
        assert download(f"/shop{url}") == b"old"  # the proxy has removed the first "/shop"
    storage.delete("a//b+ü.txt")
    assert download(url) == 404


@pytest.mark.parametrize("middleware", [[], ["tests.unit.files.deployed_site.set_urlconf"]])
def test_pages_and_uploads_share_media_url(middleware: list[str]) -> None:
    expected = {
        storage.url(save("a/b.txt")): b"text",
        storage.url(save("a/line\n")): b"text",
        storage.url(save("app/README")): b"text",
        storage.url(save("public/README")): b"text",
        storage.url(save("own/a.txt")): b"guard",
        storage.url("own//a.txt"): b"guard",
        "/media/public//../a/b.txt": 404,
        "/media/a/b.txt": 403,
        "/media/a/missing.txt": 403,
        "/media/app/b.txt": 403,
        "/media/press/": b"page",
        "/media/press": b"page",
        "/media/feed.xml": b"feed",
        "/media/app/start": b"application",
        "/media/flatpage.html": 404,
    }
    with modify_settings(MIDDLEWARE={"append": middleware}):
        assert {url: download(url) for url in expected} == expected
        assert async_to_sync(AsyncClient().head)(storage.url("a/b.txt")).status_code == 200


def test_another_urlconf_does_not_avoid_a_guard() -> None:
    """In tests.unit.files.urls, "private/" requires a login."""
    middleware = ["tests.unit.files.deployed_site.set_urlconf"]
    with override_settings(MEDIA_URL="/private/", SITE_URLCONF="tests.unit.files.urls", MIDDLEWARE=middleware):
        assert download(storage.url(save("a/b.txt"))) == 404


def test_a_name_cannot_leave_its_directory_with_a_signature() -> None:
    assert download(storage.url(f"avatars/../{save('a/b.txt')}")) == 403


def test_serve_without_a_guard_publishes_nothing() -> None:
    name = save("unguarded/a.txt")
    assert download(f"/media/{name}") == 403
    assert download(storage.url(name)) == b"text"


def test_a_redirect_does_not_turn_a_login_into_a_signature() -> None:
    save("public/a.txt")
    with modify_settings(MIDDLEWARE={"append": "django.contrib.auth.middleware.LoginRequiredMiddleware"}):
        response = uploaded_file(RequestFactory().get("/"), "public//a.txt")
    assert response["Location"] == "/media/public/a.txt"


def test_a_prefix_that_001e453a_has_quoted_twice() -> None:
    with override_settings(MEDIA_URL="/my%20files/"):
        assert download(storage.url(save("a/b.txt")).replace("%20", "%2520")) == b"text"


def test_urls_lead_to_a_view_that_the_site_has_named() -> None:
    with override_settings(MEDIA_URL="/unguarded/", SITE_URLCONF="tests.unit.files.urls"):
        assert download("/") == 404  # this loads the URLconf
        assert storage.url("a/b.txt").startswith("/media/a/b.txt?")


def test_the_storage_without_its_app() -> None:
    assert "litefs_django.E060" not in [each.id for each in run_checks(tags=["litefs"])]
    with modify_settings(INSTALLED_APPS={"remove": "litefs_django.files"}):
        assert "litefs_django.E060" in [each.id for each in run_checks(tags=["litefs"])]
