"""Searches the URLconf for a path, before the request may run.

The search runs in a worker's main thread or event loop. It must run no code of the site, which may use the database.
"""

from collections.abc import Sequence
from contextlib import suppress
from types import ModuleType
from typing import Any

from django.conf import settings
from django.urls import LocalePrefixPattern, URLResolver, get_resolver
from django.urls.resolvers import RegexPattern, RoutePattern
from django.utils import translation
from django.utils.functional import Promise

# A subclass may compute its URLs.
_PLAIN_PATTERNS = (LocalePrefixPattern, RegexPattern, RoutePattern)


class NotImported(Exception):
    """A URLconf is not imported yet."""


def import_urls() -> None:
    """Import the URLconf, so that the limits of the first request are known. Unlike a search, run the site's code."""
    with suppress(Exception):  # Django tries again, and reports the error
        _ = get_resolver().url_patterns


def find_pattern(path: str) -> tuple[str, Any] | None:
    """Return the whole route and the URLPattern for a path. Raise NotImported, or any error of a pattern.

    Unlike resolve(), call no path converter, and skip patterns and resolvers that compute their URLs.
    """
    with translation.override(_language(path)):
        return _match([get_resolver()], path)


def may_have_view(path: str) -> bool:
    """Return False only if it is certain that ROOT_URLCONF has no view for this path."""
    try:
        with translation.override(_language(path)):
            return _may_match(get_resolver(), path)
    except Exception:  # NotImported, or any error of a pattern
        return True


def _language(path: str) -> str:
    """Return the language in the path, or the default. As in LocaleMiddleware, it counts only with i18n_patterns()."""
    kinds = {type(entry.pattern) for entry in _loaded_patterns(get_resolver()) or ()}
    # The search is slow for a path without a language.
    language = translation.get_language_from_path(path) if LocalePrefixPattern in kinds else None
    return language or settings.LANGUAGE_CODE


def _match(patterns: Sequence[Any], path: str) -> tuple[str, Any] | None:
    for entry in patterns:
        if type(entry.pattern) not in _PLAIN_PATTERNS:
            continue
        match = entry.pattern.regex.search(path)
        if match is None:
            continue
        route = "" if isinstance(entry.pattern, LocalePrefixPattern) else str(entry.pattern).removeprefix("^")
        if not isinstance(entry, URLResolver):
            return route, entry
        if found := _match(_loaded_patterns(entry) or (), path[match.end() :]):
            inner_route, pattern = found
            return route + inner_route, pattern
    return None


def _may_match(entry: Any, path: str) -> bool:
    if type(entry.pattern) not in _PLAIN_PATTERNS:
        return True
    # A translated pattern depends on the visitor's language, which a middleware chooses later.
    if any(isinstance(value, Promise) for value in vars(entry.pattern).values()):
        return True
    match = entry.pattern.regex.search(path)
    if match is None:
        return False
    # The entry is a view, or a resolver that may compute its URLs.
    if type(entry) is not URLResolver:
        return True
    patterns = _loaded_patterns(entry)
    return patterns is None or any(_may_match(inner, path[match.end() :]) for inner in patterns)


def _loaded_patterns(resolver: URLResolver) -> Sequence[Any] | None:
    """Return the patterns that the resolver already has; None if only the site's code can tell.

    The cached property `url_patterns` would import the URLconf, so this reads only what that has cached. The checks use
    exact types, because a subclass or a lazy object may run the site's code.
    """
    cached = vars(resolver).get("url_patterns")
    if type(resolver) is not URLResolver:
        patterns = cached
    elif isinstance(resolver.urlconf_name, str):  # the root
        if cached is None:
            raise NotImported
        patterns = cached
    elif type(resolver.urlconf_name) is ModuleType:  # include("shop.urls")
        patterns = vars(resolver.urlconf_name).get("urlpatterns")  # getattr() would call the module's __getattr__
    else:  # include([...])
        patterns = resolver.urlconf_name
    return patterns if type(patterns) is list or type(patterns) is tuple else None
