"""The default storage of a deployed site whose MEDIA_ROOT is a shared directory."""

import os
from typing import IO, Any

from django.conf import settings
from django.core.files.storage import FileSystemStorage
from django.utils.deconstruct import deconstructible

from litefs_django import node
from litefs_django.db import current_request
from litefs_django.db.used_ids.upload_names import marker
from litefs_django.deploy.uploads import media_url, versions
from litefs_django.deploy.uploads.signed_storage import SignedStorage, are_all_public
from litefs_django.files import shared_reads


@deconstructible(path="litefs_django.files.shared_storage.SharedStorage")
class SharedStorage(SignedStorage, FileSystemStorage):
    """Django's FileSystemStorage with signed URLs.

    Packages create further storages of the default one's class. With another place or URL, it is just Django's.
    SignedStorage changes the URLs and the new names. Where that must not apply, the methods skip it.
    """

    @property
    def is_signed(self) -> bool:
        return self.location == os.path.abspath(settings.MEDIA_ROOT) and self.base_url == settings.MEDIA_URL

    @property
    def _is_plain(self) -> bool:
        """True if the names and the URLs are Django's, as they are if everyone may read all uploads."""
        return not self.is_signed or (are_all_public() and media_url.base_url() == self.base_url)

    @property
    def _keeps_names(self) -> bool:
        """True if Django chooses the names. A site that allows overwriting expects the name that it has given."""
        return self._is_plain or bool(self._allow_overwrite)  # type: ignore[attr-defined]

    def url(self, name: str | None) -> str:
        return FileSystemStorage.url(self, name) if self._is_plain else super().url(name)

    def unsigned_url(self, name: str) -> str:
        return super().unsigned_url(name) if self.is_signed else FileSystemStorage.url(self, name)

    def generate_filename(self, filename: Any) -> str:
        if self._keeps_names:
            return FileSystemStorage.generate_filename(self, filename)
        return super().generate_filename(filename)

    def save(self, name: str | None, content: IO[Any], max_length: int | None = None) -> str:
        _stop_view_on_replica()
        if self._keeps_names:
            return FileSystemStorage.save(self, name, content, max_length)
        return super().save(name, content, max_length)

    def exists(self, name: str) -> bool:
        return shared_reads.find(self.path(name)) is not None or super().exists(name)

    def delete(self, name: str) -> None:
        _stop_view_on_replica()
        super().delete(name)

    def has_file(self, name: str) -> bool:
        return os.path.isfile(self.path(name)) and name == self._relative(name)

    def is_marked(self, name: str) -> bool:
        return os.path.exists(self.path(marker(name)))

    def version(self, name: str, *, is_cached: bool = False) -> int:
        if "\0" in name:  # no file on a disk can have this name
            return 0
        read = versions.read_cached if is_cached else versions.read
        return read(os.fspath(self.location), self._relative(name))

    def _relative(self, name: str) -> str:
        return os.path.relpath(self.path(name), self.location)


def _stop_view_on_replica() -> None:
    """Let the primary run a view that changes a file.

    The view often saves a row next. If only that stopped it, the next attempt would find the file, and skip the row.
    """
    if current_request.get() is not None and not node.is_primary():
        current_request.leave_to_primary("Changes of files are left to the primary.")
