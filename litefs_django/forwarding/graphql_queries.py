"""Recognises GraphQL's queries, which only read although clients send them by POST."""

from __future__ import annotations

import json
import re
import sys
from typing import Any

from django.http import HttpRequest

_PACKAGES = frozenset({"ariadne_django", "graphene_django", "strawberry"})
_MUTATION = re.compile(r"\bmutation\b")


def is_query(request: HttpRequest) -> bool:
    """Return True if the body contains only queries. The word "mutation" anywhere counts as a mutation."""
    # Each of the packages imports graphql-core. A large body has not been read.
    if "graphql" not in sys.modules or not hasattr(request, "_body"):
        return False
    documents: list[Any] = []
    try:
        if request.content_type == "application/graphql":
            documents = [request.body.decode()]
        elif request.content_type == "application/json" and b'"query"' in request.body:
            found = json.loads(request.body)
            documents = [operation["query"] for operation in (found if isinstance(found, list) else [found])]
    except (ValueError, LookupError, TypeError, RecursionError):
        return False
    # graphene-django prefers the parameter in the URL.
    has_other = "query" in request.META.get("QUERY_STRING", "")
    return (
        bool(documents) and not has_other and all(isinstance(it, str) and not _MUTATION.search(it) for it in documents)
    )


def is_graphql_view(view_class: type) -> bool:
    return any(base.__module__.partition(".")[0] in _PACKAGES for base in view_class.__mro__)
