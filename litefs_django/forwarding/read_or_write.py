"""Decides before the view runs if a request writes: by its method, its parameters, the settings and the view."""

from __future__ import annotations

import re
from contextlib import nullcontext
from functools import lru_cache
from typing import Any

from django.conf import settings
from django.http import HttpRequest
from django.urls import Resolver404, ResolverMatch, get_resolver, resolve
from django.utils import translation

from litefs_django import conf
from litefs_django.forwarding import graphql_queries, login_callbacks

SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})

# The marks: attributes that @writes and @reads set on a view.
WRITES = "litefs_writes"
READS = "litefs_reads"

# Marks that any view has. The middleware resolves URLs only if there are some.
_in_use: set[str] = set()


def mark_view(view: Any, mark: str) -> None:
    setattr(view, mark, True)
    _in_use.add(mark)


def is_marked(view: object, mark: str) -> bool:
    return any(getattr(each, mark, False) for each in _with_classes(view))


def is_write(request: HttpRequest, patterns: tuple[str, ...]) -> bool:
    """Return True if the request must go to the primary before its view runs. `patterns` are LITEFS["WRITES"]."""
    # Importing the views sets their marks.
    _ = get_resolver().url_patterns
    if request.method not in SAFE_METHODS:
        return not _has_mark(request, READS) and not _is_graphql_query(request)
    if patterns and _compile(patterns).fullmatch(request.path_info):
        return True
    if _has_mark(request, WRITES):
        return True
    return login_callbacks.is_callback(request) and not _has_mark(request, READS)


def may_be_callback(request: HttpRequest) -> bool:
    return login_callbacks.may_be_callback(request) and not _has_mark(request, READS)


def find_view(request: HttpRequest) -> ResolverMatch | None:
    """Look up the view in ROOT_URLCONF. No middleware has set `request.urlconf` or the language yet."""
    language = translation.get_language_from_path(request.path_info) if settings.USE_I18N else None
    try:
        with translation.override(language) if language else nullcontext():
            return resolve(request.path_info)
    except Resolver404:
        return None


@lru_cache(maxsize=1)
def _compile(patterns: tuple[str, ...]) -> re.Pattern[str]:
    """Return one expression for all patterns, in which "*" stands for any text."""
    expressions = []
    for pattern in patterns:
        literals = [re.escape(literal) for literal in pattern.split("*")]
        expressions.append(".*".join(literals))
    return re.compile("|".join(expressions), re.DOTALL)


def saves_session(request: HttpRequest) -> bool:
    if not conf.writes_session_in_each_request() or settings.SESSION_COOKIE_NAME not in request.COOKIES:
        return False
    # WhiteNoise responds before the session is loaded.
    return not (settings.STATIC_URL and request.path.startswith(settings.STATIC_URL))


def has_changed_session(request: HttpRequest) -> bool:
    """Return True if Django will save the session to the database after the view."""
    session = getattr(request, "session", None)
    return hasattr(session, "get_model_class") and getattr(session, "modified", False)


def _is_graphql_query(request: HttpRequest) -> bool:
    if not graphql_queries.is_query(request) or _has_mark(request, WRITES):
        return False
    match = find_view(request)
    if match is None:
        return False
    views = _with_classes(match.func)
    return any(isinstance(each, type) and graphql_queries.is_graphql_view(each) for each in views)


def _has_mark(request: HttpRequest, mark: str) -> bool:
    if mark not in _in_use:
        return False
    match = find_view(request)
    return match is not None and is_marked(match.func, mark)


def _with_classes(view: object) -> list[object]:
    """Return the view and its class, which Django stores in `view_class`, and REST framework in `cls`."""
    return [view, getattr(view, "view_class", None), getattr(view, "cls", None)]
