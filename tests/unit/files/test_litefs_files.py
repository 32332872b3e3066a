import os
import subprocess
import sys
import tarfile
from datetime import timedelta
from io import BytesIO, StringIO
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage
from django.core.management import CommandError, call_command
from django.db.models import F
from django.test import override_settings

from litefs_django.files import actions
from litefs_django.files.models import MediaFile
from litefs_django.files.storage import DatabaseStorage
from tests.support.fork_server import FORKED

pytestmark = pytest.mark.django_db
storage = DatabaseStorage()
FILES = {"a.txt": b"a", "pictures/ä b.png": b"b", "empty": b""}


def run(*arguments: str) -> str:
    output = StringIO()
    call_command("litefs_files", *arguments, stdout=output)
    return output.getvalue()


def test_import_and_export(tmp_path: Path) -> None:
    media, copy = tmp_path / "media", tmp_path / "copy"
    for name, content in FILES.items():
        path = media / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    storages = {"default": {"BACKEND": "litefs_django.files.storage.DatabaseStorage"}}
    with override_settings(MEDIA_ROOT=str(media), STORAGES=storages):
        assert run("import") == "Copied 3 files. 0 were there before.\n"
    assert run("import", str(media)) == "Copied 0 files. 3 were there before.\n"
    assert {name: storage.open(name).read() for name in FILES} == FILES

    assert run("export", str(copy)) == "Copied 3 files. 0 were there before.\n"
    # The file has been replaced since, by one of the same size.
    (copy / "a.txt").write_bytes(b"z")
    assert run("export", str(copy)) == "Copied 1 files. 2 were there before.\n"
    assert {path.relative_to(copy).as_posix(): path.read_bytes() for path in copy.rglob("*") if path.is_file()} == FILES


def test_import_of_another_file_with_the_same_name(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    storage.save("a.txt", ContentFile(b"old"))
    (tmp_path / "a.txt").write_bytes(b"new")
    with pytest.raises(CommandError, match="1 of 1 files were not copied"):
        run("import", str(tmp_path))
    assert capsys.readouterr().err.startswith("Cannot copy 'a.txt': a different file has this name. ")
    assert [file.name for file in MediaFile.objects.all()] == ["a.txt"]
    assert storage.open("a.txt").read() == b"old"


def test_export_continues_after_an_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("a", "a/b", "c"):
        storage.save(name, ContentFile(b"content"))
    with pytest.raises(CommandError, match=r"^1 of 3 "):
        run("export", str(tmp_path))
    assert capsys.readouterr().err.startswith("Cannot copy 'a/b': ")
    assert (tmp_path / "c").read_bytes() == b"content"


@pytest.mark.parametrize("directory", ["", "/nonexistent"])
def test_nothing_to_import(directory: str) -> None:
    with pytest.raises(
        CommandError, match=f"'{directory}' is not a directory" if directory else "MEDIA_ROOT is not set"
    ):
        run("import", directory)


def test_unused() -> None:
    for name in ("a.txt", "thumbnails/a.txt"):
        storage.save(name, ContentFile(b"a"))
    MediaFile.objects.create()  # an upload that was interrupted
    assert run("unused", "--delete") == ""
    MediaFile.objects.update(created=F("created") - timedelta(days=1))
    assert run("unused") == "a.txt\nthumbnails/a.txt\n(incomplete)\n"
    assert run("unused", "--delete", "--keep", "cache/*", "--keep", "thumbnails/*") == "a.txt\n(incomplete)\n"
    assert run("unused") == "thumbnails/a.txt\n"


def test_unused_skips_what_disappears_during_the_walk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actions, "_MIN_AGE", timedelta(days=-1))
    for name in "abcd":
        (tmp_path / name).touch()
    (tmp_path / "loop").symlink_to(tmp_path)

    class Changing(FileSystemStorage):
        def get_created_time(self, name: str) -> Any:
            if name == "a":
                (tmp_path / "a").unlink()  # after the walk has seen it
                (tmp_path / "c").unlink()  # before that
            return super().get_created_time(name)

    assert [name for name, _ in actions._unused_on_disk(Changing(tmp_path), set(), [])] == ["b", "d"]


def test_thumbnails_of_a_package_that_is_not_imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    storage.save("CACHE/images/a.png", ContentFile(b"a"))
    MediaFile.objects.update(created=F("created") - timedelta(days=1))
    (tmp_path / "imagekit.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    assert run("unused") == ""


THREE_DATABASES = """
import django
from django.conf import settings
from django.core.management import call_command
from django.db import connections, models, router

aliases = "default", "archive", "empty"
databases = {alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"} for alias in aliases}
settings.configure(DATABASES=databases, INSTALLED_APPS=["litefs_django", "litefs_django.files"])
django.setup()
call_command("migrate", verbosity=0)
from litefs_django.files.models import MediaFile

class Invoice(models.Model):
    pdf = models.FileField()

    class Meta:
        app_label = MediaFile._meta.app_label

for alias in aliases:
    MediaFile.objects.create(name=f"{alias}.pdf", created="2020-01-01T00:00Z")
for alias in aliases[:2]:
    with connections[alias].schema_editor() as editor:
        editor.create_model(Invoice)
    Invoice.objects.using(alias).create(pdf=f"{alias}.pdf")

class Router:
    def allow_migrate(self, alias, app_label, **hints):
        return alias == "default"

router.routers = [Router()]
call_command("litefs_files", "unused")
"""


def test_rows_in_any_database_keep_their_files() -> None:
    output = subprocess.check_output([sys.executable, "-c", THREE_DATABASES], env=os.environ | FORKED, text=True)
    assert output == "empty.pdf\n"


def test_import_of_a_real_media_root(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    media, disk = tmp_path / "media", tmp_path / "disk"
    for directory in (media, disk):
        directory.mkdir()
    copied = {
        "videos/a.mp4": b"a",
        "link": b"a",
        "back\\slash.txt": b"b",
        "..\\up": b"c",
        "line\nbreak": b"",
        "z": b"z",
    }
    links = {
        "videos": disk,
        "link": disk / "a.mp4",
        "broken": "nowhere",
        "loop": "loop",
        "videos/up": media,
        "root": "/",
    }
    for name, target in links.items():
        (media / name).symlink_to(str(target))
    for name, content in copied.items():
        (media / name).write_bytes(content)
    (media / os.fsdecode(b"latin-\xe4.txt")).touch()
    os.mkfifo(media / "pipe")
    (media / "unreadable").symlink_to("/proc/self/mem")  # even root gets an error
    for result in ("Copied 6 files. 0 were", "Copied 0 files. 6 were"):
        with pytest.raises(CommandError, match=r"^7 of 13 "):
            call_command("litefs_files", "import", media)
        output = capsys.readouterr()
        assert result in output.out
        named = [line.split("'")[1] for line in output.err.splitlines()]
        assert named == ["broken", r"latin-\udce4.txt", "loop", "pipe", "root", "unreadable", "videos/up"]
    assert {str(file): storage.open(str(file)).read() for file in MediaFile.objects.exclude(name=None)} == copied
    run("export", str(tmp_path / "copy"))
    assert {name: (tmp_path / "copy" / name).read_bytes() for name in copied} == copied


def pipe_archive(monkeypatch: pytest.MonkeyPatch, name: str, kind: bytes = tarfile.REGTYPE, cut: int = 9999) -> None:
    content = BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for member in (tarfile.TarInfo("./d/first"), tarfile.TarInfo(name)):
            member.type = kind if member.name == name else tarfile.REGTYPE
            member.size = 4 if member.isfile() else 0
            archive.addfile(member, BytesIO(b"text"))
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=BytesIO(content.getvalue()[:cut])))


def test_import_of_an_archive(monkeypatch: pytest.MonkeyPatch) -> None:
    pipe_archive(monkeypatch, "ä b")
    assert run("import", "-") == "Copied 2 files. 0 were there before.\n"
    assert storage.open("d/first").read() == storage.open("ä b").read() == b"text"


@pytest.mark.parametrize(
    "options",
    [
        {"name": "../a"},
        {"name": "/a"},
        {"name": "a", "kind": tarfile.SYMTYPE},
        {"name": "a", "cut": 3 * tarfile.BLOCKSIZE + 2},
        {"name": "a", "cut": 0},
    ],
)
def test_a_bad_archive_imports_nothing(monkeypatch: pytest.MonkeyPatch, options: dict[str, Any]) -> None:
    pipe_archive(monkeypatch, **options)
    with pytest.raises(CommandError, match="Cannot read the archive on the standard input"):
        run("import", "-")
    assert not MediaFile.objects.exists()


def test_an_archive_of_a_mistyped_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=BytesIO(bytes(tarfile.RECORDSIZE))))
    with pytest.raises(CommandError, match="it has no file"):
        run("import", "-")


def test_without_the_app_for_files(settings: Any) -> None:
    settings.INSTALLED_APPS = ["litefs_django"]
    with pytest.raises(CommandError, match="litefs_deploy manage litefs_files unused"):
        run("--skip-checks", "unused")
    with pytest.raises(CommandError, match="missing is not a file"):
        run("--skip-checks", "export", "files", "--from=missing")


@pytest.mark.parametrize(("content", "error"), [(b"", "Name a copy of"), (b"text", "not a database")])
def test_export_from_another_file(tmp_path: Path, content: bytes, error: str) -> None:
    (tmp_path / "db.sqlite3").write_bytes(content)
    with pytest.raises(CommandError, match=error):
        run("--skip-checks", "export", str(tmp_path / "files"), f"--from={tmp_path}/db.sqlite3")


def test_import_into_another_shared_directory(tmp_path: Path) -> None:
    (tmp_path / "old").mkdir()
    (tmp_path / "old/a.txt").write_bytes(b"a")
    with override_settings(LITEFS={"SHARED_DIRECTORIES": {"assets": tmp_path / "assets"}}):
        run("import", "--into", str(tmp_path / "assets/b"), str(tmp_path / "old"))
        with pytest.raises(CommandError, match="is in no shared directory"):
            run("import", "--into", str(tmp_path / "local"), str(tmp_path / "old"))
    assert (tmp_path / "assets/b/a.txt").read_bytes() == b"a"
