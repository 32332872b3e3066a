"""The default storage of a deployed site. Code that was written for uploads on a disk works with it."""

from __future__ import annotations

import errno
import os
import posixpath
import sys
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import lru_cache
from pathlib import PurePosixPath
from typing import IO, Any
from urllib.parse import quote

from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured, SuspiciousFileOperation
from django.core.files.base import File
from django.core.files.uploadedfile import UploadedFile
from django.core.files.utils import validate_file_name
from django.core.signing import BadSignature, Signer
from django.db import IntegrityError
from django.urls import NoReverseMatch, get_resolver, reverse
from django.utils._os import safe_join
from django.utils.deconstruct import deconstructible
from django.utils.http import RFC3986_SUBDELIMS
from django.utils.module_loading import import_string

from litefs_django.db.handed_out.upload_names import DELETED
from litefs_django.files import copy_sweeper, media_url, read_only_copies, thumbnails, used_names
from litefs_django.files.models import MediaFile
from litefs_django.files.storage import DatabaseStorage

_SALT = "litefs_django.files"
_NAME_MAX = 255  # bytes in each part of a path, on Linux


@deconstructible
class DeployedStorage(DatabaseStorage):
    """A DatabaseStorage whose URLs have a signature, and whose files have a path that can be read.

    A signature is valid for as long as SECRET_KEY or SECRET_KEY_FALLBACKS has its key: URLs end up in mails and texts.
    """

    def url(self, name: str | None) -> str:
        leaves_directory = ".." in str(name).split("/")  # a visitor may have chosen the end of the name
        name = _name_in_url(name)
        url = self.unsigned_url(name)
        if not name or leaves_directory or not _needs_signature(name):
            return url
        return f"{url}?signature={Signer(salt=_SALT).signature(name)}"

    def unsigned_url(self, name: str) -> str:
        if not hasattr(settings, "SITE_URLCONF"):
            return super().url(name)
        if _may_have_own_view():
            with suppress(NoReverseMatch):  # the site's own view of this name may check permissions
                return reverse("media-file", settings.SITE_URLCONF, args=[name])  # type: ignore[misc]
        return media_url.base_url() + quote(name, safe=f"{RFC3986_SUBDELIMS}/~:@")  # as reverse() quotes

    def exists(self, name: str) -> bool:
        name = _stored_name(name)
        if is_stored(name) or _is_directory(name):
            return True
        used_names.expect_replacement(name)
        return False

    def listdir(self, path: str) -> tuple[list[str], list[str]]:
        name = _stored_name(path)
        if is_stored(name) and not _is_directory(name):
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

    def generate_filename(self, filename: Any) -> str:
        """Add a random suffix if another visitor could have a signature for the name.

        Each private name gets one, because an upload that is lost with its machine leaves no marker. So does a name
        without a directory: after an invalid form, 001e453a and older have signed such names.
        """
        name = _stored_name(super().generate_filename(filename))
        if _needs_signature(name) or "/" not in name or is_stored(name) or used_names.is_marked(name):
            return self._with_suffix(name)
        return name

    def save(self, name: str | None, content: IO[Any], max_length: int | None = None) -> str:
        name = os.fspath(content.name if name is None else name)
        validate_file_name(name, allow_relative_path=True)
        name = _stored_name(posixpath.normpath(name.replace("\\", "/")))
        is_named_by_visitor = isinstance(content, UploadedFile) and content.name == posixpath.basename(name)
        if is_named_by_visitor and _may_be_known(name):
            name = self._with_suffix(name)
        try:
            return super().save(name, content, max_length)
        finally:
            used_names.expect_no_replacement()

    def get_available_name(self, name: str, max_length: int | None = None) -> str:
        """Shorten a long name like "Dr. Smith ... .pdf", too. Django cuts only the part before the first dot."""
        try:
            return super().get_available_name(name, max_length)
        except SuspiciousFileOperation:
            path = PurePosixPath(name)
            if not max_length or len(str(name)) <= max_length or len(path.suffixes) < 2:
                raise
        # The new name is just as long, so Django cuts it, and adds a random suffix.
        return super().get_available_name(str(path.with_stem(path.stem.replace(".", "_"))), max_length)

    def is_name_available(self, name: str, max_length: int | None = None) -> bool:
        if max_length and len(name) > max_length:
            return False
        name = _stored_name(name)
        return not (is_stored(name) or _is_directory(name) or _is_retired(name))

    def delete(self, name: str) -> None:
        if not name:
            raise ValueError("The name must be given to delete().")
        name = _stored_name(name)
        if file := MediaFile.objects.filter(name=name).first():
            used_names.mark(name)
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
        if MediaFile.objects.filter(name__in=[str(each) for each in path.parents]).exists():
            raise _as_os_error(errno.ENOTDIR, name)
        return super()._save(name, content)

    def _publish(self, file: MediaFile) -> None:
        super()._publish(file)
        if _is_retired(str(file.name)):
            raise IntegrityError(f"Another request has saved and deleted {file.name!r} during this upload.")

    def _find(self, name: str) -> MediaFile:
        return super()._find(_stored_name(name))

    def _with_suffix(self, name: str) -> str:
        path = PurePosixPath(name)
        suffixes = "".join(path.suffixes)
        return str(path.with_name(self.get_alternative_name(path.name.removesuffix(suffixes), suffixes)))


def _may_have_own_view() -> bool:
    """Return True if the site has a URL named "media-file". This is faster than a reverse() that fails."""
    if not hasattr(sys.modules.get(settings.ROOT_URLCONF), "urlpatterns"):  # importing the URLconf may make a query
        return False
    return "media-file" in get_resolver(settings.SITE_URLCONF).reverse_dict  # type: ignore[misc]


def _stored_name(given: str | os.PathLike[str]) -> str:
    """Return the name in the database for each spelling that a disk accepts, such as a path. "." is the root."""
    name = os.fspath(given) if isinstance(given, os.PathLike) else str(given)
    if not apps.ready:
        raise ImproperlyConfigured(
            f"An app asks for the upload {name!r} while Django starts, but uploads are in the database, which a "
            "node opens later. Use object storage, or keep the uploads on the disk of one machine: at the end of "
            'litefs_settings.py, set STORAGES["default"] to Django\'s FileSystemStorage, and add MEDIA_ROOT to '
            'LITEFS_DEPLOY["DIRECTORIES"].'
        )
    if os.path.isabs(name) and read_only_copies.is_copy(name):
        return read_only_copies.name_of(name) or name  # no upload has an absolute name
    root = os.path.abspath(settings.MEDIA_ROOT)
    normalized = os.path.relpath(safe_join(root, name), root)
    if f"{normalized}/".startswith(DELETED):
        raise SuspiciousFileOperation(f"{name!r} is in {DELETED}, where the storage records deleted names.")
    # 001e453a and older store a name like "a//b" as it is.
    return name if name != normalized and is_stored(name) else normalized


def _name_in_url(given: str | None) -> str:
    """Resolve "." and "..", as a browser would after the name is signed. Keep "//", which a stored name may have."""
    parts: list[str] = []
    for part in str(given or "").split("/"):
        if part == "..":
            del parts[-1:]
        elif part != ".":
            parts.append(part)
    return "/".join(parts).lstrip("/")


def is_stored(name: str) -> bool:
    """Return True if a file has exactly this name."""
    return MediaFile.objects.filter(name=name).exists()


def _is_directory(name: str) -> bool:
    # Unlike `startswith`, a range uses the index, and respects the case. "0" follows "/".
    return name == "." or MediaFile.objects.filter(name__gt=f"{name}/", name__lt=f"{name}0").exists()


def _may_be_known(name: str) -> bool:
    """Return True if a deleted file has had this name, or if the next file could get it after a rollback."""
    return used_names.is_marked(name) or (_needs_signature(name) and used_names.may_be_rolled_back())


def _is_retired(name: str) -> bool:
    """Return True if a deleted file has had this name, unless the site depends on using it again."""
    if used_names.is_replacement(name) or not _needs_signature(name) or not used_names.is_marked(name):
        return False
    return not any(fnmatchcase(name, pattern) for pattern in thumbnails.patterns())


def _as_os_error(number: int, name: str) -> OSError:
    return OSError(number, os.strerror(number), name)


def _needs_signature(name: str) -> bool:
    return not is_listed(name) or requires_login()


def is_signed(name: str, signature: str) -> bool:
    with suppress(BadSignature):
        # A template may append a second query, like "?v=2".
        return Signer(salt=_SALT).unsign(f"{name}:{signature.partition('?')[0]}") == name
    return False


def is_listed(name: str) -> bool:
    """Return True if PUBLIC_UPLOADS lets everyone read this file."""
    named = getattr(settings, "LITEFS_DEPLOY", {}).get("PUBLIC_UPLOADS", False)
    if isinstance(named, bool):
        return named
    return name in named or name.startswith(tuple(each for each in named if each.endswith("/")))


def requires_login() -> bool:
    """Return True if the site has LoginRequiredMiddleware, or a subclass."""
    return _has_login_middleware(tuple(settings.MIDDLEWARE))


@lru_cache(maxsize=1)
def _has_login_middleware(names: tuple[str, ...]) -> bool:
    classes = (each for name in names for each in getattr(import_string(name), "__mro__", ()))
    return any(each.__name__ == "LoginRequiredMiddleware" for each in classes)
