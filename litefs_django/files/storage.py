"""A storage that keeps files in the database, so that LiteFS replicates them to every node."""

from __future__ import annotations

import io
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from datetime import datetime
from pathlib import PurePosixPath
from typing import Any, NoReturn, Self
from urllib.parse import quote

from django.core.exceptions import ImproperlyConfigured
from django.core.files.base import File
from django.core.files.storage import Storage, default_storage
from django.db import IntegrityError, connections, router, transaction
from django.db.models import QuerySet
from django.urls import NoReverseMatch, reverse
from django.utils.deconstruct import deconstructible
from django.utils.encoding import force_bytes

from litefs_django.checks.setups import uploads_directory
from litefs_django.db import direct_read
from litefs_django.db.used_ids.upload_names import DELETED
from litefs_django.files.chunk_reader import BLOCK_SIZE, NOT_ON_DISK, ChunkReader, Chunks, megabytes_per_query
from litefs_django.files.models import Chunk, MediaFile

CHUNK_SIZE = 1 << 20  # bytes
_PLACEHOLDER = "litefs-name"


class MissingURLPattern(ImproperlyConfigured):
    """The site has no URL pattern for the files. The system check W012 shows the same two sentences."""

    problem = "No URL serves the files of DatabaseStorage."
    hint = 'Add this to urlpatterns: path("media/<path:name>", litefs_django.files.views.serve, name="media-file")'


@deconstructible
class DatabaseStorage(Storage):
    """Store each file in chunks. `litefs_django.files.views.serve` serves them."""

    def __init__(self, **options: object) -> None:
        if options:
            raise ImproperlyConfigured(
                f"DatabaseStorage has no options, but got {', '.join(options)}. It stores all files in the database, "
                'and the URL pattern "media-file" serves them. Remove the OPTIONS from STORAGES.'
            )

    @property
    def location(self) -> NoReturn:
        raise AttributeError(f"There is no location. {NOT_ON_DISK}")

    base_location = location

    def path(self, name: str) -> str:
        raise NotImplementedError(f"{name!r} has no path. {NOT_ON_DISK}")

    def get_accessed_time(self, name: str) -> datetime:
        raise NotImplementedError("DatabaseStorage does not record reads. Use get_modified_time().")

    def _open(self, name: str, mode: str) -> File[Any]:
        _check_mode(name, mode)
        return StoredFile(self._find(name), mode)

    def _save(self, name: str, content: File[Any]) -> str:
        if uploads_directory() is not None and not isinstance(default_storage, DatabaseStorage):
            # The check E127 finds only fields and STORAGES, and not a storage that other code creates.
            raise ImproperlyConfigured(
                f"DatabaseStorage cannot save {name!r}: a restore would move it into the shared MEDIA_ROOT. Use "
                "the default storage."
            )
        database = router.db_for_write(MediaFile)
        # Other writers wait during a transaction, so each chunk of a large file has its own. A stream has no size.
        size = getattr(content, "size", None)
        is_small = size is not None and size <= CHUNK_SIZE
        with transaction.atomic(database) if is_small else nullcontext():
            file = MediaFile.objects.using(database).create()
            for data in _split(content):
                file.chunks.create(start=file.size, content=data)
                file.size += len(data)
            while True:
                file.name = name
                try:
                    with transaction.atomic(database):
                        file.save(update_fields=["name", "size"])
                    return name
                except IntegrityError:
                    # Another request has used the name since get_available_name().
                    name = self.get_available_name(name)

    def delete(self, name: str) -> None:
        if not name:
            raise ValueError("The name must be given to delete().")
        if file := MediaFile.objects.filter(name=name).first():
            file.delete()

    def exists(self, name: str) -> bool:
        return MediaFile.objects.filter(name=name).exists()

    def listdir(self, path: str) -> tuple[list[str], list[str]]:
        prefix = "".join(f"{part}/" for part in PurePosixPath(path).parts if part != "/")
        files = MediaFile.objects.filter(name__startswith=prefix).exclude(name__startswith=DELETED)
        names = map(str, files.values_list("name", flat=True))
        # In SQLite, `startswith` ignores the case.
        entries = {name.removeprefix(prefix).partition("/")[:2] for name in names if name.startswith(prefix)}
        return sorted(name for name, slash in entries if slash), sorted(name for name, slash in entries if not slash)

    def size(self, name: str) -> int:
        return self._find(name).size

    def get_created_time(self, name: str) -> datetime:
        return self._find(name).created

    get_modified_time = get_created_time

    def url(self, name: str | None) -> str:
        # <path:name> matches neither an empty name nor a line break. Django's own storage has a URL for both.
        with suppress(NoReverseMatch):
            return reverse("media-file", args=[name or ""])
        try:
            return reverse("media-file", args=[_PLACEHOLDER]).replace(_PLACEHOLDER, quote(name or ""))
        except NoReverseMatch:
            raise MissingURLPattern(f"{MissingURLPattern.problem} {MissingURLPattern.hint}") from None

    def _find(self, name: str) -> MediaFile:
        try:
            return MediaFile.objects.get(name=name)
        except MediaFile.DoesNotExist:
            raise FileNotFoundError(name) from None


def _check_mode(name: str | None, mode: str) -> None:
    if mode not in ("rb", "r", "rt"):
        raise ValueError(
            f"{name!r} cannot be opened as {mode!r}, only for reading ('rb' or 'r'). To write a file in "
            "DatabaseStorage, use save(). To change one, delete() it first."
        )


def _split(content: File[Any]) -> Iterator[bytes]:
    for part in content.chunks(CHUNK_SIZE):
        # A file that Django has received in memory is a single part.
        data = force_bytes(part)
        for start in range(0, len(data), CHUNK_SIZE):
            yield data[start : start + CHUNK_SIZE]


def open_file(file: MediaFile) -> io.BufferedReader:
    return io.BufferedReader(_RawReader(file), BLOCK_SIZE)


class StoredFile(File):  # type: ignore[type-arg]
    """An open file that can be opened again. After `close`, Django's class would look for it on the local disk."""

    def __init__(self, stored: MediaFile, mode: str) -> None:
        super().__init__(None, stored.name)
        self._stored = stored
        self.size = stored.size
        self.open(mode)

    def open(self, mode: str | None = None, **kwargs: Any) -> Self:  # type: ignore[override]
        """Read from the beginning. In text mode, the options are those of `io.TextIOWrapper`; UTF-8 is the default."""
        mode = mode or self.mode
        _check_mode(self.name, mode)
        if not self.closed and mode == self.mode and not kwargs:
            self.seek(0)
            return self
        reader = open_file(self._stored)
        self.mode = mode
        self.file = reader if mode == "rb" else io.TextIOWrapper(reader, **{"encoding": "utf-8", **kwargs})
        return self


class _RawReader(ChunkReader):
    def __init__(self, file: MediaFile) -> None:
        super().__init__(str(file), file.size)
        self._file = file

    def _fetch(self, position: int, *, is_sequential: bool) -> Chunks:
        rows = self._file.chunks
        if is_sequential:
            chunks = self._read(rows.filter(start__gte=position).order_by("start")[: megabytes_per_query()])
        else:
            chunks = self._read(rows.filter(start__lte=position).order_by("-start")[:1])
        # Chunks are deleted one by one, so the queries can return those of other positions.
        if not any(start <= position < start + len(content) for start, content in chunks[:1]):
            raise FileNotFoundError(f"{self._file} was deleted while it was read.")
        return chunks

    def _read(self, rows: QuerySet[Chunk]) -> Chunks:
        is_large = self._file.size > direct_read.MIN_SIZE
        if is_large:
            found = direct_read.read(
                connections[rows.db], Chunk._meta.db_table, "content", lambda: list(rows.values_list("pk", "start"))
            )
            if found:
                return found
        found = [(start, bytes(content)) for start, content in rows.values_list("start", "content")]
        if is_large and connections[rows.db].vendor == "sqlite":
            # The connection would keep 2 MB of these pages until the end of the download.
            connections[rows.db].connection.execute("PRAGMA shrink_memory")
        return found
