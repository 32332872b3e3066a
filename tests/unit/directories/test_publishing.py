from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from django.core.exceptions import SuspiciousFileOperation
from django.core.files.storage import FileSystemStorage
from django.http import Http404
from django.test import RequestFactory
from django.views import static

from litefs_django.directories import publishing

INNER = ["d/a", "inner", "absolute", "directory/a", "out_and_in"]


@pytest.fixture
def media(tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A shared directory with links, as a deployed site reaches it: through a link. Django has the patches."""
    real = tmp_path / "kept"
    files = {"kept/d/a": "upload", "second/a": "secret", "secret": "secret", "copy/shop/other.png": "secret"}
    files |= {f"{place}/shop/none.png": "static" for place in ("static", "copy")}
    files |= {"static/shop/other.png": "static", "static/.env": "secret"}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    for name, target in {
        "inner": "d/a",
        "absolute": real / "d/a",
        "directory": "d",
        "out_and_in": "../kept/d/a",
        "outer": tmp_path / "secret",
        "secret": "../secret",
        "relative": "../secret",
        "chain": "directory/../up/secret",
        "up": "..",
        "other_shared": "../second/a",
        "default": tmp_path / "copy/shop/none.png",
        "look_alike": tmp_path / "copy/shop/other.png",
        "hidden": "../static/.env",
    }.items():
        (real / name).symlink_to(str(target))
    (tmp_path / "media").symlink_to(real)
    settings.INSTALLED_APPS = list(dict.fromkeys([*settings.INSTALLED_APPS, "django.contrib.staticfiles"]))
    settings.STATICFILES_DIRS = [tmp_path / "static", real]
    shared = [("media", tmp_path / "media"), ("second", tmp_path / "second")]
    conf = SimpleNamespace(is_enabled=lambda: True, get_settings=lambda: SimpleNamespace(shared_directories=shared))
    monkeypatch.setattr(publishing, "site_conf", conf)
    # So that both are restored.
    monkeypatch.setattr(static, "Path", Path)
    monkeypatch.setattr(FileSystemStorage, "_open", vars(FileSystemStorage)["_open"])
    publishing.guard_django.__wrapped__()
    return tmp_path / "media"


def served(root: Path, name: str) -> bytes:
    response: Any = static.serve(RequestFactory().get("/"), name, str(root), show_indexes=True)
    with response.file_to_stream as file:
        return bytes(file.read())


def opened(root: Path, name: str, mode: str = "rb") -> bytes:
    with FileSystemStorage(root).open(name, mode) as file:
        return bytes(file.read())


def test_links_inside_and_to_static_files_work(media: Path) -> None:
    for name, content in {**dict.fromkeys(INNER, b"upload"), "default": b"static"}.items():
        assert served(media, name) == opened(media, name) == content


def test_no_other_link_is_published(media: Path) -> None:
    for name in ("outer", "secret", "relative", "chain", "up/secret", "other_shared", "look_alike", "hidden"):
        for root, path in ((media, name), (media.parent, f"media/{name}")):
            with pytest.raises(Http404):
                served(root, path)
            with pytest.raises(SuspiciousFileOperation):
                opened(root, path)


@pytest.mark.parametrize("name", ["up", "a\0"])
def test_no_listing_is_published(media: Path, name: str) -> None:
    with pytest.raises(Http404):
        served(media, name)


@pytest.mark.parametrize("name", ["outer", "default"])
def test_a_storage_changes_no_file_outside(media: Path, name: str) -> None:
    with pytest.raises(SuspiciousFileOperation):
        opened(media, name, "w+b")
    assert (media / name).read_text()


def test_a_rename_after_the_check(media: Path) -> None:
    (media / "d/link").symlink_to("../d/a")
    (media.parent / "d").symlink_to("second")
    (media / "d/link").rename(media / "d/name")
    (media / "name").symlink_to("d/name")
    path = publishing.served_path(media / "name")
    (media / "d/name").rename(media / "name")
    with pytest.raises(Http404):
        path.open("rb")


def test_other_directories_keep_their_links(media: Path, tmp_path: Path) -> None:
    (tmp_path / "copy/link").symlink_to("../secret")
    assert served(tmp_path / "copy", "link") == opened(tmp_path / "copy", "link") == b"secret"
