"""The URLs of SITE_URLCONF, and one for the uploaded files. litefs_deploy makes this the ROOT_URLCONF."""

from __future__ import annotations

from importlib import import_module
from urllib.parse import urlsplit

from django.conf import settings
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.urls import path

from litefs_django.files.views import serve

_site = import_module(settings.SITE_URLCONF)  # type: ignore[misc]
_prefix = urlsplit(settings.MEDIA_URL).path.lstrip("/") or "media/"


def uploaded_file(request: HttpRequest, name: str) -> HttpResponseBase:
    is_public = settings.LITEFS_DEPLOY.get("PUBLIC_UPLOADS")  # type: ignore[misc]
    if not is_public and not getattr(getattr(request, "user", None), "is_superuser", False):
        raise PermissionDenied
    return serve(request, name)


# The site's own come first: it may check permissions in a view for these paths.
urlpatterns = [*_site.urlpatterns, path(f"{_prefix}<path:name>", uploaded_file, name="media-file")]


def __getattr__(name: str) -> object:
    """Provide the site's handler404 and the others."""
    return getattr(_site, name)
