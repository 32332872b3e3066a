"""A storage that keeps files in the database, so that LiteFS replicates them to every node."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from datetime import datetime
from math import inf
from pathlib import PurePosixPath
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.files.base import File
from django.core.files.storage import Storage
from django.db import IntegrityError, router, transaction
from django.urls import NoReverseMatch, reverse
from django.utils.deconstruct import deconstructible
from django.utils.encoding import force_bytes

from litefs_django.files.models import MediaFile
from litefs_django.files.reader import CHUNK_SIZE, StoredFile


@deconstructible
class DatabaseStorage(Storage):
    """Store each file in chunks. `litefs_django.files.views.serve` serves them."""

    def _open(self, name: str, mode: str) -> File[Any]:
        return StoredFile(self._find(name), mode)

    def _save(self, name: str, content: File[Any]) -> str:
        database = router.db_for_write(MediaFile)
        # Other writers wait during a transaction, so each chunk of a large file has its own. A stream has no size.
        is_small = getattr(content, "size", inf) <= CHUNK_SIZE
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
        names = map(str, MediaFile.objects.filter(name__startswith=prefix).values_list("name", flat=True))
        # In SQLite, `startswith` ignores the case.
        entries = {name.removeprefix(prefix).partition("/")[:2] for name in names if name.startswith(prefix)}
        return sorted(name for name, slash in entries if slash), sorted(name for name, slash in entries if not slash)

    def size(self, name: str) -> int:
        return self._find(name).size

    def get_created_time(self, name: str) -> datetime:
        return self._find(name).created

    get_modified_time = get_created_time

    def url(self, name: str | None) -> str:
        try:
            return reverse("media-file", args=[name])
        except NoReverseMatch:
            raise ImproperlyConfigured(
                "No URL serves the files of DatabaseStorage. Add this to urlpatterns: "
                'path("media/<path:name>", litefs_django.files.views.serve, name="media-file")'
            ) from None

    def _find(self, name: str) -> MediaFile:
        try:
            return MediaFile.objects.get(name=name)
        except MediaFile.DoesNotExist:
            raise FileNotFoundError(name) from None


def _split(content: File[Any]) -> Iterator[bytes]:
    for part in content.chunks(CHUNK_SIZE):
        # A file that Django has received in memory is a single part.
        data = force_bytes(part)
        for start in range(0, len(data), CHUNK_SIZE):
            yield data[start : start + CHUNK_SIZE]
