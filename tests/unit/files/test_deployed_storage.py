from __future__ import annotations

import os
import re
import shutil
import stat
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from io import StringIO
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import parse_qs, urlsplit

import pytest
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.core.files.base import ContentFile
from django.core.management import call_command
from django.test import override_settings

from litefs_django.files import actions, read_only_copies
from litefs_django.files.deployed_storage import DeployedStorage
from litefs_django.files.models import MediaFile
from litefs_django.files.signed_storage import is_signed

pytestmark = pytest.mark.django_db
storage = DeployedStorage()


@pytest.fixture(autouse=True)
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with override_settings(ROOT_URLCONF="tests.unit.files.urls", SECRET_KEY="first"):
        yield
    subprocess.run(["chmod", "-R", "u+w", tmp_path], check=True)


def save(name: str, content: bytes = b"text") -> str:
    return storage.save(name, ContentFile(content))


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


def test_no_upload_gets_the_name_of_a_deleted_one(tmp_path: Path) -> None:
    storage.delete(save("a/passport.tar.gz"))
    MediaFile.objects.update(created="2020-01-01T00:00Z")
    call_command("litefs_files", "unused", "--delete", stdout=StringIO())
    name = save(storage.generate_filename("a/passport.tar.gz"))
    assert name != "a/passport.tar.gz"
    assert name.startswith("a/passport_")
    assert name.endswith(".tar.gz")
    assert storage.listdir("") == (["a"], [])
    call_command("litefs_files", "export", tmp_path / "copy", stdout=StringIO())
    assert os.listdir(tmp_path / "copy") == ["a"]
    assert storage.save("a/passport.tar.gz", ContentFile(b"")) != "a/passport.tar.gz"


SPELLINGS = ["./a/b.png", "a//b.png", "c/../a/b.png", "../media/a/b.png", "{root}/a/b.png"]


@pytest.mark.parametrize("spelling", [*SPELLINGS, "{copy}"])
def test_each_spelling_in_a_row_keeps_its_file(spelling: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save("a/b.png")
    save("a/unused.png")
    MediaFile.objects.create(name="format//5.png")
    MediaFile.objects.update(created="2020-01-01T00:00Z")
    copy = storage.path("a/b.png")
    name = spelling.format(root=tmp_path / "media", copy=copy)
    monkeypatch.setattr(
        actions, "_used_names", lambda is_confirmed: {name, "format//5.png", f"{copy}.thumbnail", "", None}
    )
    with override_settings(MEDIA_ROOT=tmp_path / "media"):
        assert storage.exists(name)
        call_command("litefs_files", "unused", "--delete", stdout=StringIO())
    assert {file.name for file in MediaFile.objects.all()} == {"a/b.png", "format//5.png"}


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


def test_a_form_cannot_name_an_upload() -> None:
    """An unsaved file has only the last part of the name that the visitor has sent."""
    with override_settings(LITEFS_DEPLOY={"PUBLIC_UPLOADS": True}):
        assert storage.generate_filename("passport.pdf") != "passport.pdf"


def test_an_app_that_saves_a_file_at_its_import(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(apps, "ready", False)
    with pytest.raises(ImproperlyConfigured, match=r"'a/TAG' while Django starts.* move-uploads"):
        storage.save("a/TAG", ContentFile(b""))


CHANGES: dict[str, Callable[[Path], object]] = {
    "write": lambda path: path.write_bytes(b"mine"),
    "create": lambda path: path.with_name("thumbnail.txt").write_bytes(b"mine"),
    "rename": lambda path: path.rename(path.with_name("c.txt")),
    "delete": Path.unlink,
}


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_permissions_forbid_each_change() -> None:
    path = Path(storage.path(save("a/b.txt")))
    assert [stat.filemode(each.stat().st_mode) for each in (path.parent, path)] == ["dr-x------", "-r--------"]


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("then", ["use", "sweep", "make room"])
def test_a_change_by_root_is_kept_and_logged(
    change: str, then: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = Path(storage.path(save("a/b.txt")))
    untouched = Path(storage.path(save("a/untouched.txt")))
    if os.geteuid() != 0:
        with pytest.raises(PermissionError):
            CHANGES[change](path)
        return
    CHANGES[change](path)
    changed = contents(path.parent)
    os.utime(path.parent, (0, 0))  # it is unused, and would be removed
    if then == "sweep":
        read_only_copies.sweep()
    else:
        storage.path("a/b.txt" if then == "use" else save("other"))
    (kept,) = tmp_path.glob("litefs-changed-upload-*")
    assert contents(kept) == changed
    assert contents(Path(storage.path("a/b.txt")).parent) == {"b.txt": b"text"}
    assert untouched.exists()
    (record,) = caplog.records
    assert (record.levelname, record.args) == ("ERROR", ("a/b.txt", str(kept)))


def test_a_path_has_the_current_content() -> None:
    path = Path(storage.path(save("a/b.txt")))
    assert (path.name, path.read_bytes()) == ("b.txt", b"text")
    storage.delete("a/b.txt")
    with pytest.raises(NotImplementedError, match="no such upload"):
        storage.path("a/b.txt")
    assert Path(storage.path(storage.save("a/b.txt", ContentFile(b"new")))).read_bytes() == b"new"


def test_copies_make_room_unless_they_are_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_only_copies, "MAX_SIZE", 2 << 20)
    paths = [Path(storage.path(save(f"d/{name}"))) for name in "abcd"]
    for path in paths[:2]:
        os.utime(path.parent, (0, time.time() - 100))
    storage.path("d/a")
    storage.path(save("e"))
    assert [path.exists() for path in paths] == [True, False, True, True]


def test_no_copy_fills_the_disk_or_is_visible_to_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    root = Path(storage.path(save("d/a"))).parent.parent
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1 << 20))
    with pytest.raises(NotImplementedError, match="No space left"):
        storage.path(save("b"))
    root.chmod(0o777)
    with pytest.raises(NotImplementedError, match="Another user has access"):
        storage.path("d/a")
