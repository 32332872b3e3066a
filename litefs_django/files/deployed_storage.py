"""The default storage of a deployed site whose uploads are in the database."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import PurePosixPath
from typing import Any

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.core.files.base import File
from django.db import IntegrityError, connections, router
from django.utils.deconstruct import deconstructible

from litefs_django.db.handed_out.upload_names import marker
from litefs_django.files import copy_sweeper, read_only_copies, used_names
from litefs_django.files.models import MediaFile
from litefs_django.files.signed_storage import SignedStorage, as_text, needs_signature
from litefs_django.files.storage import DatabaseStorage

_NAME_MAX = 255  # bytes in each part of a path, on Linux


@deconstructible
class DeployedStorage(SignedStorage, DatabaseStorage):
    """A DatabaseStorage whose URLs have a signature, and whose files have a path that can be read."""

    def has_file(self, name: str) -> bool:
        return MediaFile.objects.filter(name=name).exists()

    def is_marked(self, name: str) -> bool:
        return self.has_file(marker(name))

    def exists(self, name: str) -> bool:
        name = self._stored_name(name)
        if self.has_file(name) or _is_directory(name):
            return True
        used_names.expect_replacement(name)
        return False

    def listdir(self, path: str) -> tuple[list[str], list[str]]:
        name = self._stored_name(path)
        if self.has_file(name) and not _is_directory(name):
            raise _as_os_error(errno.ENOTDIR, name)
        return super().listdir(name)

    def path(self, name: str) -> str:
        """Return a read-only copy. Raise NotImplementedError, as remote storages do, if there is none."""
        copy_sweeper.start()
        try:
            return str(read_only_copies.copy_of(self._find(name)))
        except FileNotFoundError:
            reason = "there is no such upload. To write a file, use the storage's save()"
        except OSError as error:
            reason = f"it cannot be copied to the disk ({error})"
        raise NotImplementedError(f"{name!r} has no path: {reason}.")

    def is_name_available(self, name: str, max_length: int | None = None) -> bool:
        if max_length and len(name) > max_length:
            return False
        name = self._stored_name(name)
        return not (self.has_file(name) or _is_directory(name) or self._is_retired(name))

    def delete(self, name: str) -> None:
        if not name:
            raise ValueError("The name must be given to delete().")
        name = self._stored_name(name)
        if file := MediaFile.objects.filter(name=name).first():
            MediaFile.objects.bulk_create([MediaFile(name=marker(name))], ignore_conflicts=True)
            with suppress(OSError):  # the sweeper tries again, and logs the error
                read_only_copies.remove_copy(file)
            file.delete()
        elif _is_directory(name):
            raise _as_os_error(errno.ENOTEMPTY, name)
        used_names.expect_replacement(name)

    def _save(self, name: str, content: File[Any]) -> str:
        """Refuse the names that a disk refuses: such a file could have no path, and could not be exported."""
        path = PurePosixPath(name)
        if "\0" in name:
            raise ValueError(f"The name {name!r} contains a null byte.")
        if any(len(part.encode()) > _NAME_MAX for part in path.parts):
            raise _as_os_error(errno.ENAMETOOLONG, name)
        if MediaFile.objects.filter(name__in=[str(parent) for parent in path.parents]).exists():
            raise _as_os_error(errno.ENOTDIR, name)
        return super()._save(name, content)

    def _publish(self, file: MediaFile) -> None:
        super()._publish(file)
        if self._is_retired(str(file.name)):
            raise IntegrityError(f"Another request has saved and deleted {file.name!r} during this upload.")

    def _find(self, name: str) -> MediaFile:
        return super()._find(self._stored_name(name))

    def _stored_name(self, given: str | os.PathLike[str]) -> str:
        """Accept the path of a read-only copy, too."""
        name = as_text(given)
        if not apps.ready:
            raise ImproperlyConfigured(
                f"An app asks for the upload {name!r} while Django starts, but uploads are in the database, which a "
                "node opens later. Move them to a directory with `litefs_deploy move-uploads`."
            )
        if os.path.isabs(name) and read_only_copies.is_copy(name):
            return read_only_copies.name_of(name) or name  # no upload has an absolute name
        normalized = super()._stored_name(name)
        # Format 5 and older store a name like "a//b" as it is.
        return name if name != normalized and self.has_file(name) else normalized

    def _may_be_known(self, name: str) -> bool:
        return super()._may_be_known(name) or (needs_signature(name) and _may_be_rolled_back())


def _may_be_rolled_back() -> bool:
    """Return True inside a transaction of the site. Its rollback would free a name without leaving a marker."""
    connection = connections[router.db_for_write(MediaFile)]
    if not connection.in_atomic_block:
        return not connection.get_autocommit()
    return not all(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)


def _is_directory(name: str) -> bool:
    # Unlike `startswith`, a range uses the index, and respects the case. "0" follows "/".
    return name == "." or MediaFile.objects.filter(name__gt=f"{name}/", name__lt=f"{name}0").exists()


def _as_os_error(number: int, name: str) -> OSError:
    return OSError(number, os.strerror(number), name)
