"""Decides before the view runs if a request writes: by its method, LITEFS["WRITES"], @writes and @reads."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any

from django.http import HttpRequest
from django.urls import Resolver404, get_resolver, resolve

SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})
WRITES, READS = "litefs_writes", "litefs_reads"

# Marks that any view has. The middleware resolves URLs only if there are some.
_in_use: set[str] = set()


def mark_view(view: Any, mark: str) -> None:
    setattr(view, mark, True)
    _in_use.add(mark)


def is_write(request: HttpRequest, patterns: tuple[str, ...]) -> bool:
    """Return True if the request must go to the primary before its view runs. `patterns` are LITEFS["WRITES"].

    The view is looked up in ROOT_URLCONF, because no middleware has set `request.urlconf` yet.
    """
    if request.method in SAFE_METHODS:
        return bool(patterns and _compile(patterns).fullmatch(request.path_info)) or _has(request, WRITES)
    return not _has(request, READS)


@lru_cache(maxsize=1)
def _compile(patterns: tuple[str, ...]) -> re.Pattern[str]:
    return re.compile("|".join(".*".join(map(re.escape, pattern.split("*"))) for pattern in patterns), re.DOTALL)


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
