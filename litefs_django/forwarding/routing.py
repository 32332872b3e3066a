"""Decides before the view runs where it may run, and how often: by the method, the settings and the view's flags."""

import os
import re
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from functools import lru_cache
from typing import Any, NamedTuple

from django.apps import apps
from django.conf import settings
from django.contrib.staticfiles import finders
from django.core.exceptions import SuspiciousFileOperation
from django.http import HttpRequest
from django.urls import Resolver404, ResolverMatch, get_resolver, resolve
from django.utils import translation
from django.utils._os import safe_join

from litefs_django.conf import site_conf

SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})

# The flags: attributes that @writes and @reads set on a view, and that this app's views for uploads have.
WRITES = "litefs_writes"
READS = "litefs_reads"
_SERVES_UPLOADS = "litefs_serves_uploads"

# Keys in request.META, such as HTTP_AUTHORIZATION, HTTP_X_API_KEY and allauth's HTTP_X_SESSION_TOKEN.
_CREDENTIALS = re.compile(
    r"HTTP_(?!X_(?:CSRF|XSRF)).*(?:AUTH|TOKEN|KEY|JWT|SESSION|SECRET)"
    # A proxy or the server has logged the visitor in.
    r"|(?:HTTP_)?(?:X_)?(?:REMOTE|FORWARDED)_(?:USER|EMAIL)"
)

# Flags that any view has. The middleware resolves URLs only if there are some.
_in_use: set[str] = set()


class Route(NamedTuple):
    """The rules for one request. Unless it `is_page_in_reads`, no primary starts its view a second time."""

    is_write: bool = False  # any other request is a *page*, even if its view saves something
    may_run_on_replica: bool = False

    @property
    def is_page_in_reads(self) -> bool:
        return self.may_run_on_replica and not self.is_write


def set_flag(view: Any, flag: str) -> None:
    setattr(view, flag, True)
    _in_use.add(flag)


def serves_uploads[V](view: V) -> V:
    """Let replicas run this view of ours for a request without a login."""
    set_flag(view, _SERVES_UPLOADS)
    return view


def has_flag(view: object, flag: str) -> bool:
    # Django stores a view's class in `view_class`, and REST framework in `cls`.
    candidates = [view, getattr(view, "view_class", None), getattr(view, "cls", None)]
    return any(getattr(candidate, flag, False) for candidate in candidates)


def find_route(request: HttpRequest, reads: Sequence[str], writes: Sequence[str]) -> Route:
    """Return the rules for a request. `reads` and `writes` are the paths in LITEFS["READS"] and LITEFS["WRITES"]."""
    # Importing the views sets their flags.
    _ = get_resolver().url_patterns
    view = _find_view(request) if READS in _in_use or WRITES in _in_use else None
    is_safe = request.method in SAFE_METHODS
    if has_flag(view, WRITES) or matches(writes, request.path_info):
        return Route(is_write=True)
    is_read = has_flag(view, READS) or (is_safe and matches(reads, request.path_info))
    return Route(is_write=not is_safe, may_run_on_replica=is_read and not _saves_session(request))


def has_reads(reads: Sequence[str]) -> bool:
    """Return True if replicas run any view of this site. Call `find_route` first."""
    return bool(reads) or READS in _in_use


def is_file(request: HttpRequest) -> bool:
    """Return True for a static file that this node has, and for this app's view of an upload. May read a mount."""
    if request.method not in ("GET", "HEAD"):
        return False
    if is_static(request):
        return _has_static_file(request.path.removeprefix(settings.STATIC_URL or ""))
    return _is_upload(request)


def is_static(request: HttpRequest) -> bool:
    prefix = settings.STATIC_URL or ""
    return bool(prefix.strip("/")) and request.path.startswith(prefix)


def _is_upload(request: HttpRequest) -> bool:
    if _SERVES_UPLOADS not in _in_use:
        return False
    return has_flag(_find_view(request), _SERVES_UPLOADS) and not _has_credentials(request)


def _has_static_file(name: str) -> bool:
    with suppress(SuspiciousFileOperation, ValueError):
        if settings.STATIC_ROOT and os.path.isfile(safe_join(settings.STATIC_ROOT, name)):
            return True
        # WhiteNoise and litefs_local can serve the files without collectstatic.
        return apps.is_installed("django.contrib.staticfiles") and os.path.isfile(finders.find(name) or "")
    return False


def _has_credentials(request: HttpRequest) -> bool:
    """Return True if a header other than Cookie may identify the client."""
    return any(map(_CREDENTIALS.match, request.META))


def is_anonymous(request: HttpRequest) -> bool:
    """Return True if the request has neither a session nor credentials. Any other cookie must be hidden from it."""
    return settings.SESSION_COOKIE_NAME not in request.COOKIES and not _has_credentials(request)


def _saves_session(request: HttpRequest) -> bool:
    return site_conf.writes_session_in_each_request() and settings.SESSION_COOKIE_NAME in request.COOKIES


def _find_view(request: HttpRequest) -> object:
    """Look up the view in ROOT_URLCONF. No middleware has set `request.urlconf` or the language yet."""
    language = translation.get_language_from_path(request.path_info) if settings.USE_I18N else None
    try:
        with translation.override(language) if language else nullcontext():
            match: ResolverMatch = resolve(request.path_info)
    except Resolver404:
        return None
    return match.func


def matches(patterns: Sequence[str], path: str) -> bool:
    """Return True if `path` is among the paths of LITEFS["READS"] or LITEFS["WRITES"]."""
    return bool(patterns) and _compile(tuple(patterns)).fullmatch(path) is not None


@lru_cache(maxsize=2)
def _compile(patterns: tuple[str, ...]) -> re.Pattern[str]:
    """Return one expression for all patterns, in which "*" stands for any text."""
    expressions = []
    for pattern in patterns:
        literals = [re.escape(literal) for literal in pattern.split("*")]
        expressions.append(".*".join(literals))
    return re.compile("|".join(expressions), re.DOTALL)
