"""The URLs of a deployed site's uploads, and what remains of a deleted one.

MEDIA_ROOT is a plain directory here. tests/cluster/directories/test_signed_urls.py uses a mount.
"""

import os
import re
import time
from collections.abc import Iterator
from datetime import timedelta
from io import StringIO
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from urllib.parse import parse_qs, urlsplit

import pytest
from asgiref.sync import async_to_sync
from django.core.exceptions import SuspiciousFileOperation
from django.core.files.base import ContentFile
from django.core.files.uploadedfile import SimpleUploadedFile
from django.core.management import call_command
from django.db.models.fields.files import FieldFile, FileField
from django.test import AsyncClient, RequestFactory, modify_settings, override_settings

from litefs_django.db import current_request
from litefs_django.db.used_ids.upload_names import marker
from litefs_django.deploy.uploads import views as deployed_views
from litefs_django.deploy.uploads.signed_storage import is_signed
from litefs_django.deploy.uploads.views import uploaded_file
from litefs_django.files import actions, shared_reads, views
from litefs_django.files.shared_storage import SharedStorage
from tests.unit.files.deployed_site import deployed, download, form_for

pytestmark = pytest.mark.django_db
storage = SharedStorage()


@pytest.fixture(autouse=True)
def deployed_settings(tmp_path: Path) -> Iterator[None]:
    with deployed(tmp_path):
        yield


def save(name: str, content: bytes = b"text") -> str:
    return storage.save(name, ContentFile(content))


def delete(name: str) -> None:
    """Delete a file, and leave the marker and the version that a shared directory shows for its name."""
    storage.delete(name)
    path = Path(storage.path(marker(name)))
    path.parent.mkdir(exist_ok=True)
    path.touch()
    os.utime(path, ns=(0, time.time_ns()))


def test_an_invalid_form_signs_no_imported_file() -> None:
    save("passport.pdf", b"private")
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


def test_a_url_opens_no_later_file_of_its_name() -> None:
    urls: list[str] = []
    for content in (b"1", b"2", b"3"):
        if urls:
            delete("a/scan.pdf")
        urls.append(storage.url("a/scan.pdf"))  # before the file exists
        assert save("a/scan.pdf", content) == "a/scan.pdf"
        assert [download(url) for url in urls] == [*[404] * (len(urls) - 1), content]
    assert download(f"{urls[-1]}?v=2") == b"3"
    assert download(urls[0].replace("a/", "a//")) == 403


def test_a_version_cannot_be_exchanged() -> None:
    first = storage.url(save("a/b"))
    delete("a/b")
    second = storage.url(save("a/b"))
    version = str(storage.version("a/b"))
    forged = [first.replace("=", f"={version}."), second.replace(f"{version}.", ""), second.replace(version, "x")]
    assert [download(url) for url in forged] == [403, 403, 403]


def test_a_file_that_is_replaced_during_the_request(monkeypatch: pytest.MonkeyPatch) -> None:
    url = storage.url(save("a/b"))
    serve = views.serve_from_disk

    def replace_first(*arguments: Any) -> Any:
        delete("a/b")
        save("a/b", b"of another")
        return serve(*arguments)

    monkeypatch.setattr(deployed_views, "serve_from_disk", replace_first)
    assert download(url) == 404


def test_a_replica_serves_no_earlier_file_for_a_new_url(monkeypatch: pytest.MonkeyPatch) -> None:
    """The replica is a fake: it gets the new file when the version is read, as through the mount."""
    delete(save("a/b"))
    url = storage.url("a/b")
    path = Path(storage.path(save("a/b", b"of another")))
    version = SharedStorage.version

    def catch_up(self: SharedStorage, name: str) -> int:
        if path.read_bytes() != b"new":
            path.write_bytes(b"new")
        return version(self, name)

    monkeypatch.setattr(SharedStorage, "version", catch_up)
    assert download(url) == b"new"

    monkeypatch.setattr(shared_reads, "has_backlog", lambda: True)
    monkeypatch.setattr(current_request, "leave_to_primary", Mock(side_effect=InterruptedError))
    with pytest.raises(InterruptedError):
        download(url)


def test_a_changed_link_on_the_way_opens_no_other_file() -> None:
    for name in ("a/first/scan", "a/second/scan"):
        save(name, name.encode())
    link = Path(storage.path("a/latest"))
    link.symlink_to("first")
    url = storage.url("a/latest/scan")
    assert download(url) == b"a/first/scan"
    link.unlink()
    link.symlink_to("second")
    assert (download(url), download(storage.url("a/latest/scan"))) == (404, b"a/second/scan")
    link.unlink()
    save("a/latest/scan")
    assert download(url) == 404


def test_a_link_opens_only_the_present_target() -> None:
    Path(storage.path(save("a/b"))).with_name("link").symlink_to("b")
    url = storage.url("a/link")
    assert download(url) == b"text"
    delete("a/b")
    save("a/b", b"of another")
    assert (download(url), download(storage.url("a/link"))) == (404, b"of another")


def test_a_file_that_has_become_public_ignores_its_version() -> None:
    url = storage.url(save("a/b"))
    delete("a/b")
    save("a/b", b"new")
    with override_settings(LITEFS_DEPLOY={"PUBLIC_UPLOADS": ["a/"]}):
        assert download(url) == b"new"


def test_a_visitor_never_chooses_a_deleted_name() -> None:
    delete(save("a/scan.pdf"))
    assert storage.save("a/scan.pdf", SimpleUploadedFile("scan.pdf", b"")) != "a/scan.pdf"


def test_an_upload_that_is_lost_without_a_trace() -> None:
    name = save(storage.generate_filename("a/scan.pdf"))
    url = storage.url(name)
    os.remove(storage.path(name))
    save(storage.generate_filename("a/scan.pdf"))
    assert download(url) == 404
    assert storage.generate_filename("public/logo.png") == "public/logo.png"


def test_no_upload_is_saved_among_the_markers() -> None:
    with pytest.raises(SuspiciousFileOperation, match="records deleted names"):
        save(".deleted/0")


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
    save("a/b+ü.txt", b"old")  # as the move out of the database names it
    url = "/media/a//b+%C3%BC.txt?signature=wEvqSCJaih7APPWaPvXDwXRhwh4sDKButtluZKBGTYE"
    assert storage.url("a//b+ü.txt") == url
    assert download(url) == b"old"
    with override_settings(MEDIA_URL="/shop/media/", FORCE_SCRIPT_NAME="/shop"):
        assert download(f"/shop{storage.url('a/b+ü.txt').removeprefix('/shop')}") == b"old"
    delete("a/b+ü.txt")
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


@override_settings(SECRET_KEY="first")
def test_a_url_lasts_as_long_as_its_key() -> None:
    (signature,) = parse_qs(urlsplit(storage.url("a/b.png")).query)["signature"]
    assert [is_signed(name, signature) for name in ("a/b.png", "a/b.png:x", "a/c.png")] == [True, False, False]
    assert not any(is_signed("a/b.png", each) for each in ("", "é", f"x:{signature}"))
    with override_settings(SECRET_KEY="second"):
        assert not is_signed("a/b.png", signature)
    with override_settings(SECRET_KEY="second", SECRET_KEY_FALLBACKS=["first"]):
        assert is_signed("a/b.png", signature)
    with override_settings(LITEFS_DEPLOY={"PUBLIC_UPLOADS": ["a/", "c.png"]}):
        assert ["?" in storage.url(name) for name in ("a/b.png", "c.png", "c.png.bak")] == [False, False, True]
        with override_settings(MIDDLEWARE=["django.contrib.auth.middleware.LoginRequiredMiddleware"]):
            assert "?" in storage.url("c.png")


SPELLINGS = ["./a/b.png", "a//b.png", "c/../a/b.png", "../media/a/b.png", "{root}/a/b.png"]


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_each_spelling_keeps_a_shared_file(spelling: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    root = tmp_path / "media"
    (root / "a").mkdir(parents=True)
    (root / "a/b.png").touch()
    (root / "a/unused.png").touch()
    monkeypatch.setattr(actions, "is_shared", lambda path: True)
    monkeypatch.setattr(actions, "_MIN_AGE", timedelta(minutes=-1))
    monkeypatch.setattr(actions, "_used_names", lambda is_confirmed: {spelling.format(root=root)})
    storages = {"default": {"BACKEND": "django.core.files.storage.FileSystemStorage"}}
    with override_settings(MEDIA_ROOT=root, STORAGES=storages):
        call_command("litefs_files", "unused", "--delete", stdout=StringIO())
    assert os.listdir(root / "a") == ["b.png"]


@pytest.mark.parametrize("start", ["a/report", "a/Dr._Smith", "a/1.2.2027"])
def test_a_long_name_makes_room_for_its_suffix(start: str) -> None:
    given = start.ljust(95, "n") + ".pdf"
    name = storage.save(storage.generate_filename(given), ContentFile(b""), max_length=100)
    assert re.fullmatch(r"a/\w{85}n_\w{7}\.pdf", name)
