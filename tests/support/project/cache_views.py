"""Views that use Django's database cache."""

from typing import Any

from django.core.cache import caches
from django.http import HttpRequest, JsonResponse
from django.utils.connection import ConnectionProxy

from tests.support.project.views import node, respond

cache: Any = ConnectionProxy(caches, "table")  # some tests have other CACHES


def cached(request: HttpRequest) -> JsonResponse:
    """Return the cached name of the node that has stored the entry, or store it."""
    key = request.GET["key"]
    found = cache.get(key)
    if found is None:
        cache.set(key, node(), timeout=float(request.GET.get("timeout", 60)))
    return respond(found=found)


def counted(request: HttpRequest) -> JsonResponse:
    """Count requests as django-ratelimit does."""
    key, chosen = request.GET["key"], caches[request.GET.get("cache", "table")]
    return respond(count=1 if chosen.add(key, 1, 86400) else chosen.incr(key))
