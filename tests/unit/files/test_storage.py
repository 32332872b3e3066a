import os
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.files.base import ContentFile, File
from django.core.files.storage import Storage
from django.core.files.uploadedfile import SimpleUploadedFile, UploadedFile
from django.db import connection
from django.db.models import Model
from django.test import override_settings
from django.test.utils import CaptureQueriesContext
from pytest_django import Settings

from litefs_django.files.apps import FilesConfig
from litefs_django.files.checks import check_url
from litefs_django.files.models import Chunk, MediaFile
from litefs_django.files.router import FilesRouter
from litefs_django.files.storage import CHUNK_SIZE, DatabaseStorage

pytestmark = pytest.mark.django_db
storage = DatabaseStorage()


class Interrupted(File):
    """A file whose second chunk cannot be read."""

    def chunks(self, chunk_size: int | None = None) -> Iterator[bytes]:
        yield bytes(CHUNK_SIZE)
        raise OSError("The disk has failed.")


@pytest.mark.parametrize("size", [0, 1, CHUNK_SIZE, CHUNK_SIZE + 1, 3 * CHUNK_SIZE - 1])
def test_save_open_and_delete(size: int) -> None:
    content = os.urandom(size)
    name = storage.save("a/b.txt", SimpleUploadedFile("b.txt", content))
    assert (name, storage.size(name), storage.exists(name)) == ("a/b.txt", size, True)
    assert Chunk.objects.count() == -(-size // CHUNK_SIZE)
    with storage.open(name) as file:
        assert file.read() == content
        file.seek(-5, os.SEEK_END) if size > 5 else file.seek(0)
        assert file.read(3) == content[-5:][:3]
        assert b"".join(file.chunks(1000)) == content
    storage.delete(name)
    assert not storage.exists(name)
    assert not Chunk.objects.exists()


def test_text() -> None:
    assert storage.open(storage.save("a.txt", ContentFile("zażółć"))).read().decode() == "zażółć"
    with storage.open("a.txt", "r") as file:
        assert list(file) == ["zażółć"]


def test_opened_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A visitor may choose the name of a file on the server."""
    monkeypatch.chdir(tmp_path)
    Path(".env").write_text("secret")
    file = storage.open(storage.save(".env", ContentFile(b"upload")))
    stream = file.file
    file.read()
    assert file.open().file is stream
    for _ in range(2):
        with file.open():
            assert (file.size, file.read()) == (6, b"upload")
        assert file.closed


def test_listdir() -> None:
    for name in ("top", "a/1", "a/b/2", "a/b/3", "A/4", "ab/5"):
        storage.save(name, ContentFile(b""))
    MediaFile.objects.create()  # an upload that is not complete
    assert storage.listdir("") == storage.listdir(".") == (["A", "a", "ab"], ["top"])
    assert storage.listdir("a") == storage.listdir("a/") == (["b"], ["1"])
    assert storage.listdir("missing") == ([], [])


def test_stream_of_unknown_size() -> None:
    content = os.urandom(CHUNK_SIZE + 1)
    stream: Any = SimpleNamespace(read=BytesIO(content).read)
    assert storage.open(storage.save("a.bin", stream)).read() == content


def test_upload_whose_size_is_none() -> None:
    name = storage.save("a.png", UploadedFile(BytesIO(b"picture"), "a.png"))
    assert (storage.size(name), storage.open(name).read()) == (7, b"picture")


def test_one_chunk_in_memory() -> None:
    """Reading one byte reads one chunk."""
    storage.save("a.bin", ContentFile(bytes(3 * CHUNK_SIZE)))
    with storage.open("a.bin") as file, CaptureQueriesContext(connection) as queries:
        file.seek(CHUNK_SIZE)
        file.read(1)
    assert len(queries) == 1


@pytest.mark.django_db(transaction=True)
def test_large_file_appears_when_it_is_complete() -> None:
    """Each chunk has its own transaction, so that others can write in between."""
    seen: list[Any] = []

    class Watched(ContentFile):
        def chunks(self, chunk_size: int | None = None) -> Iterator[bytes]:
            for chunk in super().chunks(chunk_size):
                seen.append((connection.in_atomic_block, Chunk.objects.count(), storage.exists("a.bin")))
                yield chunk

    storage.save("a.bin", Watched(bytes(2 * CHUNK_SIZE)))
    assert seen == [(False, 0, False), (False, 1, False)]
    assert storage.exists("a.bin")


@pytest.mark.django_db(transaction=True)
def test_interrupted_deletion() -> None:
    """A large file disappears first, then its chunks are deleted in transactions of their own."""
    storage.save("a.bin", ContentFile(bytes(3 * CHUNK_SIZE)))
    with patch.object(Model, "delete", side_effect=InterruptedError), pytest.raises(InterruptedError):
        storage.delete("a.bin")
    assert not storage.exists("a.bin")
    assert Chunk.objects.count() == 1


@pytest.mark.django_db(transaction=True)
def test_interrupted() -> None:
    file = Interrupted(None)
    file.size = 2 * CHUNK_SIZE
    with pytest.raises(OSError, match="failed"):
        storage.save("a.bin", file)
    assert not storage.exists("a.bin")
    assert storage.save("a.bin", ContentFile(b"again")) == "a.bin"


def test_same_name_at_the_same_time() -> None:
    """Another process may use the name between the check and the write. The patched `exists` simulates that."""
    storage.save("a.txt", ContentFile(b"first"))
    with patch.object(DatabaseStorage, "exists", side_effect=[False, True, False]):
        name = storage.save("a.txt", ContentFile(b"second"))
    assert name != "a.txt"
    assert [storage.open(each).read() for each in ("a.txt", name)] == [b"first", b"second"]


@pytest.mark.parametrize("has_ended", [True, False])
def test_deleted_while_it_is_read(has_ended: bool) -> None:
    storage.save("a.bin", ContentFile(bytes(2 * CHUNK_SIZE)))
    with storage.open("a.bin") as file:
        file.read(CHUNK_SIZE)
        storage.delete("a.bin") if has_ended else Chunk.objects.exclude(start=0).delete()
        with pytest.raises(FileNotFoundError, match=r"a\.bin was deleted"):
            file.read(1)


def test_errors() -> None:
    with pytest.raises(FileNotFoundError, match=r"a\.txt"):
        storage.open("a.txt")
    with pytest.raises(FileNotFoundError, match=r"a\.txt"):
        storage.size("a.txt")
    with pytest.raises(ValueError, match=r"'a\.txt' cannot be opened as 'wb', only for reading"):
        storage.open(storage.save("a.txt", ContentFile(b"")), "wb")
    with pytest.raises(ValueError, match="must be given"):
        storage.delete("")
    with (
        override_settings(ROOT_URLCONF="tests.unit.urls"),
        pytest.raises(ImproperlyConfigured, match="Add this to url"),
    ):
        storage.url("a.txt")


def test_check_of_the_url() -> None:
    storages = {
        "unused": {"BACKEND": "not_installed.Storage"},
        "default": {"BACKEND": "litefs_django.files.storage.DatabaseStorage"},
    }
    with override_settings(STORAGES=storages, ROOT_URLCONF="tests.unit.files.urls"):
        assert check_url(None) == []
        with override_settings(ROOT_URLCONF="tests.unit.urls"):
            (warning,) = check_url(None)
    assert str(warning.hint).startswith("Add this to urlpatterns: path(")


class RemoteStorage(Storage):
    def __init__(self) -> None:
        pytest.fail("Creating this storage would open a connection.")


def failing_factory() -> Storage:
    raise ValueError("The manifest is damaged.")


@pytest.mark.parametrize("other", ["RemoteStorage", "failing_factory"])
def test_other_storages_do_not_stop_the_check(other: str) -> None:
    storages = {
        "staticfiles": {"BACKEND": f"{__name__}.{other}"},
        "default": {"BACKEND": "litefs_django.files.storage.DatabaseStorage"},
    }
    with override_settings(STORAGES=storages, ROOT_URLCONF="tests.unit.urls"):
        assert [warning.id for warning in check_url(None)] == ["litefs_django.W012"]


def test_the_check_accepts_a_project_without_urls(settings: Settings) -> None:
    settings.STORAGES = {"default": {"BACKEND": "litefs_django.files.storage.DatabaseStorage"}}
    del settings.ROOT_URLCONF
    assert check_url(None) == []


def test_router() -> None:
    router = FilesRouter()
    assert router.db_for_read(MediaFile) == router.db_for_write(Chunk) == "files"
    label = FilesConfig.label
    assert [router.allow_migrate(*pair) for pair in [("files", label), ("default", label), ("files", "auth")]] == [
        True,
        False,
        False,
    ]
    assert router.allow_migrate("default", "auth") is None


def test_each_chunk_is_fetched_once(django_assert_num_queries: Any) -> None:
    storage, content = DatabaseStorage(), bytes(5 * CHUNK_SIZE)
    file = storage.open(storage.save("large", ContentFile(content)))
    with django_assert_num_queries(2):
        assert file.read() == content


def test_files_that_take_turns_keep_their_chunks(django_assert_max_num_queries: Any) -> None:
    content = os.urandom(6 * CHUNK_SIZE)
    name = storage.save("large", ContentFile(content))
    files = [storage.open(name) for _ in range(12)]
    with django_assert_max_num_queries(12 * 6):
        for start in range(0, len(content), 100_000):
            assert all(file.read(100_000) == content[start : start + 100_000] for file in files)


def test_seek_within_and_before_the_chunks_in_memory() -> None:
    content = os.urandom(6 * CHUNK_SIZE)
    with storage.open(storage.save("large", ContentFile(content))) as file:
        for chunks in (0.9, 3.5, 1.5, 5, 0):
            file.seek(start := int(chunks * CHUNK_SIZE))
            assert file.read(CHUNK_SIZE // 2) == content[start : start + CHUNK_SIZE // 2]


def test_connection_frees_the_pages_of_a_chunk() -> None:
    statements: list[str] = []
    with storage.open(storage.save("large", ContentFile(bytes(CHUNK_SIZE)))) as file:
        connection.connection.set_trace_callback(statements.append)
        try:
            file.read(1)
        finally:
            connection.connection.set_trace_callback(None)
    assert statements[-1] == "PRAGMA shrink_memory"


def test_errors_say_what_the_storage_cannot_do() -> None:
    name = storage.save("a.txt", ContentFile(b"text"))
    with storage.open(name) as file:
        for use in (lambda: storage.path(name), lambda: storage.location, file.fileno):
            with pytest.raises(
                (NotImplementedError, AttributeError, OSError), match="in the database, not on the disk"
            ):
                use()
    with pytest.raises(ValueError, match=r"To write a file in DatabaseStorage, use save\(\)"):
        storage.open("new.txt", "w")
    with pytest.raises(ImproperlyConfigured, match="has no options, but got location"):
        DatabaseStorage(location="/srv")
