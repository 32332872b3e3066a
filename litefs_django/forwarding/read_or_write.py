"""Decides before the view runs if a request writes: by its method, its parameters, the settings and the view."""

from __future__ import annotations

import json
import re
import sys
from contextlib import nullcontext
from functools import lru_cache
from typing import Any

from django.conf import settings
from django.http import HttpRequest
from django.urls import Resolver404, ResolverMatch, get_resolver, resolve
from django.utils import translation

from litefs_django import conf
from litefs_django.forwarding import login_callbacks

SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})

# The marks: attributes that @writes and @reads set on a view.
WRITES = "litefs_writes"
READS = "litefs_reads"

_GRAPHQL_PACKAGES = frozenset({"ariadne_django", "graphene_django", "strawberry"})
_MUTATION = re.compile(r"\bmutation\b")

# Marks that any view has. The middleware resolves URLs only if there are some.
_in_use: set[str] = set()


def mark_view(view: Any, mark: str) -> None:
    setattr(view, mark, True)
    _in_use.add(mark)


def is_marked(view: object, mark: str) -> bool:
    return any(getattr(candidate, mark, False) for candidate in _with_classes(view))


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
    """Return True for a query to a GraphQL view. It only reads, although clients send it by POST."""
    if not _has_only_queries(request) or _has_mark(request, WRITES):
        return False
    match = find_view(request)
    return match is not None and any(map(_is_graphql_class, _with_classes(match.func)))


def _is_graphql_class(view: object) -> bool:
    if not isinstance(view, type):
        return False
    return any(base.__module__.partition(".")[0] in _GRAPHQL_PACKAGES for base in view.__mro__)


def _has_only_queries(request: HttpRequest) -> bool:
    """Return True if the body contains only GraphQL queries. The word "mutation" anywhere counts as a mutation."""
    # Each of the packages imports graphql-core. A large body has not been read.
    if "graphql" not in sys.modules or not hasattr(request, "_body"):
        return False
    try:
        documents = _read_documents(request)
    except (ValueError, LookupError, TypeError, RecursionError):
        return False
    # graphene-django prefers the parameter in the URL.
    if not documents or "query" in request.META.get("QUERY_STRING", ""):
        return False
    return all(isinstance(document, str) and not _MUTATION.search(document) for document in documents)


def _read_documents(request: HttpRequest) -> list[Any]:
    """Return the GraphQL text of each operation in the body, which may be a batch."""
    if request.content_type == "application/graphql":
        return [request.body.decode()]
    if request.content_type == "application/json" and b'"query"' in request.body:
        content = json.loads(request.body)
        operations = content if isinstance(content, list) else [content]
        return [operation["query"] for operation in operations]
    return []


def _has_mark(request: HttpRequest, mark: str) -> bool:
    if mark not in _in_use:
        return False
    match = find_view(request)
    return match is not None and is_marked(match.func, mark)


def _with_classes(view: object) -> list[object]:
    """Return the view and its class, which Django stores in `view_class`, and REST framework in `cls`."""
    return [view, getattr(view, "view_class", None), getattr(view, "cls", None)]
