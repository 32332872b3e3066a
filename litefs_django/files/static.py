"""Django's `serve` for a site whose uploads are on the disk in development, and in the database when deployed."""

from __future__ import annotations

import posixpath
from pathlib import Path

from django.conf import settings
from django.http import Http404, HttpRequest
from django.http.response import HttpResponseBase
from django.utils._os import safe_join
from django.views import static

from litefs_django.checks.media_root import has_uploads_in_database, upload_name


def serve(
    request: HttpRequest, path: str, document_root: str | Path | None = None, show_indexes: bool = False
) -> HttpResponseBase:
    """Serve a file below `document_root`, by default MEDIA_ROOT. Like Django's view, it checks no permission."""
    root = str(document_root or settings.MEDIA_ROOT)
    # The caller may have checked the permission for the beginning of the path.
    if not root or ".." in path.split("/") or "\0" in path:
        raise Http404
    name = upload_name(safe_join(root, posixpath.normpath(path).lstrip("/"))) if has_uploads_in_database() else None
    if name is None:
        return static.serve(request, path, root, show_indexes)
    from litefs_django.files import views  # its models need the app, which development lacks

    return views.serve(request, name)
