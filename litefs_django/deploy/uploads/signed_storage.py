"""The URLs and the names of a deployed site's uploads (DESIGN.md).

/media/a/b.pdf?signature=wEvq...                        the first file with this name
/media/a/b.pdf?signature=1799177964000000000.Zk3T...    a later one, with the version of the name
"""

import os
import posixpath
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import PurePosixPath
from typing import IO, Any
from urllib.parse import quote

from django.conf import settings
from django.core.exceptions import SuspiciousFileOperation
from django.core.files.storage import Storage
from django.core.files.uploadedfile import UploadedFile
from django.core.files.utils import validate_file_name
from django.core.signing import BadSignature, Signer
from django.urls import NoReverseMatch, get_resolver, reverse
from django.utils._os import safe_join
from django.utils.http import RFC3986_SUBDELIMS
from django.utils.module_loading import import_string

from litefs_django.db.used_ids.upload_names import DELETED
from litefs_django.deploy.uploads import media_url

_SALT = "litefs_django.files"


class SignedStorage(Storage):
    """Signs the URLs of the storage that follows it in the base classes. Each URL opens only one file.

    A signature is valid for as long as SECRET_KEY or SECRET_KEY_FALLBACKS has its key: URLs end up in mails and texts.
    """

    def has_file(self, name: str) -> bool:
        """Return True if a file has exactly this name."""
        raise NotImplementedError

    def is_marked(self, name: str) -> bool:
        """Return True if a deleted file has had this name."""
        raise NotImplementedError

    def version(self, name: str, *, is_cached: bool = False) -> int:
        """Return a number that changes whenever the file with this name is deleted or replaced. It is 0 at first.

        A cached one may lack a change that is being committed, so it must not decide about access.
        """
        raise NotImplementedError

    def _stored_name(self, given: str | os.PathLike[str]) -> str:
        """Return the name for each spelling that a disk accepts, such as a path. "." is the root."""
        root = os.path.abspath(settings.MEDIA_ROOT or "")
        name = os.path.relpath(safe_join(root, _as_text(given)), root)
        if f"{name}/".startswith(DELETED):
            raise SuspiciousFileOperation(f"{given!r} is in {DELETED}, where the storage records deleted names.")
        return name

    def url(self, name: str | None) -> str:
        leaves_directory = ".." in str(name).split("/")  # a visitor may have chosen the end of the name
        name = _name_in_url(name)
        url = self.unsigned_url(name)
        if not name or leaves_directory or not needs_signature(name):
            return url
        version = str(self.version(name, is_cached=True) or "")
        signature = Signer(salt=_SALT + version).signature(name)
        return f"{url}?signature={version}.{signature}" if version else f"{url}?signature={signature}"

    def unsigned_url(self, name: str) -> str:
        if not hasattr(settings, "SITE_URLCONF"):
            return super().url(name)
        if _may_have_own_view():
            with suppress(NoReverseMatch):  # the site's own view of this name may check permissions
                return reverse("media-file", settings.SITE_URLCONF, args=[name])  # type: ignore[misc]
        return media_url.base_url() + quote(name, safe=f"{RFC3986_SUBDELIMS}/~:@")  # as reverse() quotes

    def generate_filename(self, filename: Any) -> str:
        """Add a random suffix if another visitor could have a signature for the name.

        Each private name gets one, because an upload that is lost with its machine leaves no marker. So does a name
        without a directory: after an invalid form, format 5 and older have signed such names.
        """
        name = self._stored_name(super().generate_filename(filename))
        if needs_signature(name) or "/" not in name or self.has_file(name) or self.is_marked(name):
            return self._with_suffix(name)
        return name

    def save(self, name: str | None, content: IO[Any], max_length: int | None = None) -> str:
        name = os.fspath(content.name if name is None else name)
        validate_file_name(name, allow_relative_path=True)
        name = self._stored_name(posixpath.normpath(name.replace("\\", "/")))
        is_named_by_visitor = isinstance(content, UploadedFile) and content.name == posixpath.basename(name)
        if is_named_by_visitor and self.is_marked(name):
            name = self._with_suffix(name)
        return super().save(name, content, max_length)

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

    def _with_suffix(self, name: str) -> str:
        path = PurePosixPath(name)
        suffixes = "".join(path.suffixes)
        return str(path.with_name(self.get_alternative_name(path.name.removesuffix(suffixes), suffixes)))


def _as_text(name: str | os.PathLike[str]) -> str:
    return os.fspath(name) if isinstance(name, os.PathLike) else str(name)


def _may_have_own_view() -> bool:
    """Return True if the site has a URL named "media-file". This is faster than a reverse() that fails."""
    if not hasattr(sys.modules.get(settings.ROOT_URLCONF), "urlpatterns"):  # importing the URLconf may make a query
        return False
    return "media-file" in get_resolver(settings.SITE_URLCONF).reverse_dict  # type: ignore[misc]


def _name_in_url(given: str | None) -> str:
    """Resolve "." and "..", as a browser would after the name is signed. Keep "//", which a stored name may have."""
    parts: list[str] = []
    for part in str(given or "").split("/"):
        if part == "..":
            del parts[-1:]
        elif part != ".":
            parts.append(part)
    return "/".join(parts).lstrip("/")


def needs_signature(name: str) -> bool:
    return not is_listed(name) or requires_login()


def public_uploads() -> bool | Sequence[str]:
    """Return PUBLIC_UPLOADS: True for all files, False for none, or a list of names and directories."""
    named: bool | Sequence[str] = getattr(settings, "LITEFS_DEPLOY", {}).get("PUBLIC_UPLOADS", False)
    return named


def are_all_public() -> bool:
    return public_uploads() is True and not requires_login()


def is_signed(name: str, signature: str) -> bool:
    """Return True if the signature from a URL is valid for any version of this name. This makes no query."""
    return signed_version(name, signature) is not None


def signed_version(name: str, signature: str) -> int | None:
    """Return the version that a URL's signature covers; None if the signature is not valid."""
    # A template may append a second query, like "?v=2".
    version, _, digest = signature.partition("?")[0].rpartition(".")
    if not re.fullmatch("[0-9]{0,30}", version):
        return None
    with suppress(BadSignature):
        if Signer(salt=_SALT + version).unsign(f"{name}:{digest}") == name:
            return int(version or 0)
    return None


def is_listed(name: str) -> bool:
    """Return True if PUBLIC_UPLOADS lets everyone read this file."""
    named = public_uploads()
    if isinstance(named, bool):
        return named
    return name in named or name.startswith(tuple(entry for entry in named if entry.endswith("/")))


def requires_login() -> bool:
    """Return True if the site has LoginRequiredMiddleware, or a subclass."""
    return _has_login_middleware(tuple(settings.MIDDLEWARE))


@lru_cache(maxsize=1)
def _has_login_middleware(names: tuple[str, ...]) -> bool:
    classes = (base for name in names for base in getattr(import_string(name), "__mro__", ()))
    return any(base.__name__ == "LoginRequiredMiddleware" for base in classes)
