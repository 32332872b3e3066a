"""Marks that the decorators @writes and @reads set on views."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from django.http import HttpRequest
from django.urls import Resolver404, get_resolver, resolve

SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})
WRITES, READS = "litefs_writes", "litefs_reads"

# Marks that any view has. The middleware resolves URLs only if there are some.
_in_use: set[str] = set()


def set_on(view: Any, mark: str) -> None:
    """Mark a view function or a class-based view."""
    setattr(view, mark, True)
    _in_use.add(mark)


def is_write(request: HttpRequest, patterns: tuple[str, ...]) -> bool:
    """Return True if the request must go to the primary before its view runs. `patterns` are LITEFS["WRITES"].

    The view is looked up in ROOT_URLCONF, because no middleware has set `request.urlconf` yet.
    """
    if request.method in SAFE_METHODS:
        return _matches(patterns)(request.path_info) or _has(request, WRITES)
    return not _has(request, READS)


@lru_cache(maxsize=1)
def _matches(patterns: tuple[str, ...]) -> Callable[[str], bool]:
    if not patterns:
        return lambda path: False
    parts = (".*".join(map(re.escape, pattern.split("*"))) for pattern in patterns)
    expression = re.compile("|".join(parts), re.DOTALL)
    return lambda path: expression.fullmatch(path) is not None


def _has(request: HttpRequest, mark: str) -> bool:
    # Importing the views sets their marks.
    _ = get_resolver().url_patterns
    if mark not in _in_use:
        return False
    try:
        view = resolve(request.path_info).func
    except Resolver404:
        return False
    # Attributes of Django's class-based views and of REST framework's.
    classes = (getattr(view, name, None) for name in ("view_class", "cls"))
    return any(getattr(each, mark, False) for each in (view, *classes))
