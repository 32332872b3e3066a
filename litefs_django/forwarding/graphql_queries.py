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


def is_graphql_view(view_class: type) -> bool:
    return any(base.__module__.partition(".")[0] in _PACKAGES for base in view_class.__mro__)
