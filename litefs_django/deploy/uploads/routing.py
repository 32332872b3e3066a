"""Decides whether a path below MEDIA_URL belongs to an upload, or to a view of the site."""

import re
from contextlib import suppress
from pathlib import PurePosixPath

from django.conf import settings
from django.http import HttpRequest
from django.urls import Resolver404, ResolverMatch, URLPattern, resolve
from django.urls.resolvers import RegexPattern
from django.views import static

from litefs_django.deploy.uploads import media_url
from litefs_django.deploy.uploads.signed_storage import is_listed, is_signed
from litefs_django.deploy.uploads.views import has_signatures, signed_file
from litefs_django.files.names import looks_like_page
from litefs_django.files.static import serve


class UploadPattern(URLPattern):
    """The paths below `prefix`, except those of the site's own `urlconf`. Makes no query: ASGI would forbid it."""

    def __init__(self, prefix: str, urlconf: str) -> None:
        # <path:name> matches no line break.
        pattern = RegexPattern(rf"^{re.escape(prefix)}(?P<name>[\s\S]+)\Z", name="media-file", is_endpoint=True)
        super().__init__(pattern, signed_file, name="media-file")
        self._urlconf = urlconf

    def resolve(self, path: str, signature: str = "") -> ResolverMatch | None:
        found = super().resolve(path)
        if found is None or path.endswith("/"):
            return None
        name = found.kwargs["name"]
        if self._is_guarded(name):
            return None
        if is_listed(name) or is_signed(name, signature):
            return found
        return None if _has_page(self._urlconf, path) else found

    def _is_guarded(self, name: str) -> bool:
        """Return True if any URLconf or prefix has a view of the site for this upload. It may check permissions."""
        urlconfs = {self._urlconf, settings.SITE_URLCONF}  # type: ignore[misc]
        return any(_has_media_view(urlconf, prefix, name) for urlconf in urlconfs for prefix in media_url.prefixes())


def _has_media_view(urlconf: str, prefix: str, name: str) -> bool:
    """Return True if the site has a view for this upload, which does not also match outside of MEDIA_URL."""
    view = _own_view(urlconf, prefix + name)
    elsewhere = "any/" * prefix.count("/") + name
    return view is not None and view != _own_view(urlconf, elsewhere)


def _has_page(urlconf: str, path: str) -> bool:
    """Return True if the site has a page at this path. A view that accepts any file's name does not count."""
    view = _own_view(urlconf, path)
    if looks_like_page(path):
        return view is not None or _own_view(urlconf, f"{path}/") is not None  # for APPEND_SLASH
    other_file = PurePosixPath(path).with_stem("any")
    return view is not None and view != _own_view(urlconf, str(other_file))


def _own_view(urlconf: str, path: str) -> object:
    """Return the site's view, or None. A bare `serve` does not count, because it checks no permission."""
    with suppress(Resolver404):
        view = resolve(f"/{path}", urlconf).func
        return None if view in (static.serve, serve) else view
    return None


def resolve_upload(request: HttpRequest) -> ResolverMatch | None:
    """Return the view if the request asks for an upload. Unlike ROOT_URLCONF, consider its URLconf and signature."""
    path = request.path_info.removeprefix("/")
    urlconf = getattr(request, "urlconf", None)
    if urlconf in (None, settings.ROOT_URLCONF):
        urlconf = settings.SITE_URLCONF  # type: ignore[misc]
    for prefix in media_url.prefixes():
        if path.startswith(prefix) and has_signatures():
            return UploadPattern(prefix, urlconf).resolve(path, request.GET.get("signature", ""))
    return None
