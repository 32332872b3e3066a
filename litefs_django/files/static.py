"""Django's `serve` for a site whose uploads are on the disk in development, and in a storage of this app on nodes."""

import os
import posixpath
from pathlib import Path

from django.conf import settings
from django.core.files.storage import default_storage
from django.http import Http404, HttpRequest
from django.http.response import HttpResponseBase
from django.utils._os import safe_join
from django.views import static

from litefs_django.checks.storages import local_storages
from litefs_django.forwarding.routing import serves_uploads


@serves_uploads
def serve(
    request: HttpRequest, path: str, document_root: str | Path | None = None, show_indexes: bool = False
) -> HttpResponseBase:
    """Serve a file below `document_root`, by default MEDIA_ROOT. Like Django's view, it checks no permission."""
    root = str(document_root or settings.MEDIA_ROOT)
    # The caller may have checked the permission for the beginning of the path.
    if not root or ".." in path.split("/") or "\0" in path:
        raise Http404
    name = _upload_name(safe_join(root, posixpath.normpath(path).lstrip("/"))) if _has_own_storage() else None
    if name is None:
        return static.serve(request, path, root, show_indexes)
    from litefs_django.files import views  # its models need the app, which development lacks

    return views.serve(request, name)


def _has_own_storage() -> bool:
    """Return True for a storage of this app. isinstance() would need their classes, which import the app's models."""
    return any(base.__module__.startswith("litefs_django.files.") for base in default_storage.__class__.__mro__)


def _upload_name(path: str) -> str | None:
    """Return the name in the default storage for a path in MEDIA_ROOT; None if the file is elsewhere."""
    if not settings.MEDIA_ROOT:
        return None
    root = _real(settings.MEDIA_ROOT)
    real = _real(path)
    if not real.is_relative_to(root):
        return None
    if Path.cwd().is_relative_to(root):  # MEDIA_ROOT contains the project itself
        return None
    if any(real.is_relative_to(kept) for kept in _kept_directories() if root in kept.parents):
        return None
    return real.relative_to(root).as_posix()


def _kept_directories() -> list[Path]:
    """Return the locations of other storages, and DIRECTORIES. A node's processes start beside manage.py."""
    named = getattr(settings, "LITEFS_DEPLOY", {}).get("DIRECTORIES", ())
    return [_real(path) for path in (*named, *(storage.location for storage in local_storages().values()))]


def _real(path: str | Path) -> Path:
    return Path(os.path.realpath(path))
