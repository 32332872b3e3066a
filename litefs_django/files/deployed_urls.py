"""The URLs of SITE_URLCONF, and one for the uploaded files. litefs_deploy makes this the ROOT_URLCONF."""

from importlib import import_module

from django.conf import settings
from django.urls import path

from litefs_django.deploy.uploads import media_url
from litefs_django.deploy.uploads.routing import UploadPattern
from litefs_django.deploy.uploads.views import has_signatures, uploaded_file

_site = import_module(settings.SITE_URLCONF)  # type: ignore[misc]

# The site's own views come first: they may check permissions for these paths.
if has_signatures():
    urlpatterns = [UploadPattern(media_url.prefixes()[-1], _site.__name__), *_site.urlpatterns]
else:
    _routes = [path(f"{prefix}<path:name>", uploaded_file, name="media-file") for prefix in media_url.prefixes()]
    urlpatterns = [*_site.urlpatterns, *_routes]


def __getattr__(name: str) -> object:
    """Provide the site's handler404 and the others."""
    return getattr(_site, name)
