"""Finds the view of a request before the request may run.

The search runs in the main thread or the event loop. It must run no code of the site, which may use the database.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from types import ModuleType
from typing import Any, NamedTuple

from asgiref.sync import iscoroutinefunction
from django.conf import settings
from django.urls import LocalePrefixPattern, URLResolver, get_resolver
from django.urls.resolvers import RegexPattern, RoutePattern
from django.utils import translation

from litefs_django.forwarding import routing


class View(NamedTuple):
    """The requests that share a queue and its limits. `name` is like "POST /cart/ (shop.views.cart)"."""

    name: str
    is_async: bool = False
    may_only_read: bool = False

    @property
    def without_method(self) -> str:
        return self.name.partition(" ")[2]


PROBE = View("health checks")


class _NotImported(Exception):
    """The URLconf is not imported yet. A result would stay in the cache of `_find_view`, but an exception does not."""


def find_view(method: str, path: str, is_asgi: bool) -> View:
    """Return the view of a request. Never fail: without a known view, requests share one queue."""
    kind = "GET" if method in routing.SAFE_METHODS else "POST"
    try:
        return _find_view(kind, path, is_asgi)
    except Exception:  # _NotImported, or any error of a pattern
        return View(f"{kind} (unknown view)", is_asgi, may_only_read=True)


@lru_cache(maxsize=512)
def _find_view(kind: str, path: str, is_asgi: bool) -> View:
    with translation.override(_language(path) or settings.LANGUAGE_CODE):
        found = _match([get_resolver()], path)
    if found is None:
        return View(f"{kind} (no view)", is_asgi)  # another application may be mounted beside Django
    route, pattern = found
    only_reads = routing.has_flag(pattern.callback, routing.READS)
    is_async = is_asgi and iscoroutinefunction(pattern.callback)
    return View(f"{kind} {route} ({pattern.lookup_str})", is_async, only_reads)


def _language(path: str) -> str | None:
    """Return the language in the path. As in LocaleMiddleware, it counts only with i18n_patterns()."""
    kinds = {type(entry.pattern) for entry in _loaded_patterns(get_resolver())}
    # The search is slow for a path without a language.
    return translation.get_language_from_path(path) if LocalePrefixPattern in kinds else None


def _match(patterns: Iterable[Any], path: str) -> tuple[str, Any] | None:
    """Return the whole route and the URLPattern for a path.

    Unlike resolve(), call no path converter, and skip patterns and resolvers that compute their URLs.
    """
    for entry in patterns:
        if type(entry.pattern) not in (LocalePrefixPattern, RegexPattern, RoutePattern):
            continue
        match = entry.pattern.regex.search(path)
        if match is None:
            continue
        route = "" if isinstance(entry.pattern, LocalePrefixPattern) else str(entry.pattern).removeprefix("^")
        if not isinstance(entry, URLResolver):
            return route, entry
        if found := _match(_loaded_patterns(entry), path[match.end() :]):
            inner_route, pattern = found
            return route + inner_route, pattern
    return None


def _loaded_patterns(resolver: URLResolver) -> Iterable[Any]:
    """Return the patterns that the resolver already has.

    Its cached property `url_patterns` would import the URLconf, so this reads only what that has cached. The checks use
    exact types, because a subclass or a lazy object may run the site's code.
    """
    cached = vars(resolver).get("url_patterns")
    if type(resolver) is not URLResolver:
        patterns = cached
    elif isinstance(resolver.urlconf_name, str):  # the root, which the first request imports
        if cached is None:
            raise _NotImported
        patterns = cached
    elif type(resolver.urlconf_name) is ModuleType:  # include("shop.urls")
        patterns = vars(resolver.urlconf_name).get("urlpatterns")  # getattr() would call the module's __getattr__
    else:  # include([...])
        patterns = resolver.urlconf_name
    return patterns if type(patterns) is list or type(patterns) is tuple else ()
