"""Finds the view of a request before the request may run, to choose its queue."""

from functools import lru_cache
from typing import NamedTuple

from asgiref.sync import iscoroutinefunction

from litefs_django.forwarding import routing
from litefs_django.forwarding.url_search import find_pattern


class View(NamedTuple):
    """The requests that share a queue and its limits. `name` is like "POST /cart/ (shop.views.cart)"."""

    name: str
    is_async: bool = False

    @property
    def without_method(self) -> str:
        return self.name.partition(" ")[2]


PROBE = View("health checks")


def find_view(method: str, path: str, is_asgi: bool) -> View:
    """Return the view of a request. Never fail: without a known view, requests share one queue."""
    kind = "GET" if method in routing.SAFE_METHODS else "POST"
    try:
        return _find_view(kind, path, is_asgi)
    except Exception:  # unlike a result, it does not stay in the cache
        return View(f"{kind} (unknown view)", is_asgi)


@lru_cache(maxsize=512)
def _find_view(kind: str, path: str, is_asgi: bool) -> View:
    found = find_pattern(path)
    if found is None:
        return View(f"{kind} (no view)", is_asgi)  # another application may be mounted beside Django
    route, pattern = found
    is_async = is_asgi and iscoroutinefunction(pattern.callback)
    return View(f"{kind} {route} ({pattern.lookup_str})", is_async)
