"""Remembers the views that write in every GET request, to forward their requests before they run."""

from __future__ import annotations

import re

from django.http import HttpRequest
from django.urls import ResolverMatch

from litefs_django.forwarding.read_or_write import find_view

# After a request that only read, a view counts as writing again after this many writes in a row.
WRITES_IN_A_ROW = 3

# In a route, a special character, or any character that a quantifier makes optional.
_END_OF_LITERAL = re.compile(r"[^\w/-]|.[?*{]")

# The method, and the route of the view in the URLconf.
Key = tuple[str | None, str]

# The number of writes until a view counts as writing.
_missing_writes: dict[Key, int] = {}
# The views that count as writing, with the text at the beginning of their paths.
_prefixes: dict[Key, str] = {}


def find(request: HttpRequest) -> ResolverMatch | None:
    """Return the request's view if it counts as writing."""
    # Resolving each URL twice would slow down pages that only read.
    if not _prefixes:
        return None
    # Another thread may change the dictionary, so use a copy.
    prefixes = tuple(_prefixes.copy().values())
    if not request.path_info.startswith(prefixes):
        return None
    match = find_view(request)
    if match is not None and (request.method, match.route) in _prefixes:
        return match
    return None


def record(request: HttpRequest, match: ResolverMatch, *, has_written: bool) -> None:
    """Record whether a request of this view has written."""
    key = (request.method, match.route)
    missing = WRITES_IN_A_ROW
    if has_written:
        # A view that has never just read counts as writing after its first write.
        missing = _missing_writes.get(key, 1) - 1
    _missing_writes[key] = missing
    if missing > 0:
        _prefixes.pop(key, None)
    else:
        _prefixes[key] = path_prefix(match.route)


def path_prefix(route: str) -> str:
    """Return the text with which each path of this route begins."""
    literal = _END_OF_LITERAL.split(route.removeprefix("^"), maxsplit=1)[0]
    return f"/{literal}"
