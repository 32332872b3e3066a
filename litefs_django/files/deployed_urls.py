"""The URLs of SITE_URLCONF, and one for the uploaded files. litefs_deploy makes this the ROOT_URLCONF."""

from __future__ import annotations

from importlib import import_module
from urllib.parse import urlsplit

from django.apps import apps
from django.conf import settings
from django.core.exceptions import PermissionDenied
from django.core.files.storage import FileSystemStorage, default_storage
from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.urls import path

from litefs_django.files.views import _serve_from_disk, serve

_site = import_module(settings.SITE_URLCONF)  # type: ignore[misc]
_prefix = urlsplit(settings.MEDIA_URL).path.lstrip("/") or "media/"


def _is_public(name: str) -> bool:
    named = settings.LITEFS_DEPLOY.get("PUBLIC_UPLOADS", False)  # type: ignore[misc]
    if isinstance(named, bool):
        return named
    return name in named or name.startswith(tuple(each for each in named if each.endswith("/"))) or _is_rendition(name)


def _is_rendition(name: str) -> bool:
    """Return True for one of the resized images that Wagtail's pages show. Other files may share their directory."""
    if not apps.is_installed("wagtail.images"):
        return False
    model = import_module("wagtail.images").get_image_model().get_rendition_model()
    return bool(model.objects.filter(file=name).exists())


def uploaded_file(request: HttpRequest, name: str = "") -> HttpResponseBase:
    """For a page that it lacks, django CMS calls the next view of that path without arguments."""
    if not _is_public(name) and not getattr(getattr(request, "user", None), "is_superuser", False):
        raise PermissionDenied
    return (_serve_from_disk if isinstance(default_storage, FileSystemStorage) else serve)(request, name)


# The site's own come first: it may check permissions in a view for these paths.
urlpatterns = [*_site.urlpatterns, path(f"{_prefix}<path:name>", uploaded_file, name="media-file")]


def __getattr__(name: str) -> object:
    """Provide the site's handler404 and the others."""
    return getattr(_site, name)
