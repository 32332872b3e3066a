"""Two changes to Django, at places where it offers a storage no hook."""

from functools import cache, wraps
from typing import Any

from django.conf import settings
from django.core.handlers.base import BaseHandler
from django.db.models import Model
from django.db.models.fields.files import FieldFile
from django.http import HttpRequest
from django.urls import ResolverMatch, set_urlconf

from litefs_django.deploy.uploads.routing import resolve_upload
from litefs_django.deploy.uploads.signed_storage import SignedStorage


@cache
def apply() -> None:
    _sign_only_saved_files()
    _serve_with_any_urlconf()


def _sign_only_saved_files() -> None:
    """Give a field's unsaved file a URL without a signature.

    After an invalid form, the instance has a file whose name the visitor has chosen. It may be another's upload.
    """
    original = vars(FieldFile)["url"].fget

    @wraps(original)
    def url(file: Any) -> Any:
        # Thumbnail packages use FieldFile without a model, and do not mark their files as saved.
        is_unsaved = not file._committed and isinstance(file.instance, Model)
        if file and is_unsaved and isinstance(file.storage, SignedStorage):
            return file.storage.unsigned_url(file.name)
        return original(file)

    FieldFile.url = property(url)  # type: ignore[assignment, method-assign]


def _serve_with_any_urlconf() -> None:
    """Find uploads also if a middleware sets `request.urlconf`, which replaces deployed_urls.py."""
    original = BaseHandler.resolve_request

    @wraps(original)
    def resolve_request(handler: BaseHandler, request: HttpRequest) -> ResolverMatch:
        is_deployed = getattr(settings, "ROOT_URLCONF", None) == "litefs_django.files.deployed_urls"
        found = resolve_upload(request) if is_deployed else None
        if found is None:
            return original(handler, request)
        if hasattr(request, "urlconf"):
            set_urlconf(request.urlconf)  # for the login page and the error pages
        request.resolver_match = found
        return found

    BaseHandler.resolve_request = resolve_request  # type: ignore[assignment, method-assign]
