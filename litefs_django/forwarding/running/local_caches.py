"""Empties the caches of this node when its role changes. They have missed what has changed on another primary.

This covers the caches that Django knows. For the site's own variables, the supervisor replaces the server's workers.
"""

import sys
import threading
from contextlib import suppress

from django.core.cache import caches
from django.core.cache.backends.filebased import FileBasedCache
from django.core.cache.backends.locmem import LocMemCache

from litefs_django import node
from litefs_django.checks.caches_sessions_uploads import find_caches
from litefs_django.conf import site_conf

# In a cache of files, the period that its entries belong to. The first process that finds another one empties it.
_PERIOD_KEY = "litefs_django.period"

_lock = threading.Lock()
# The `node.role_period()` in which this process has filled its memory, and in which it has checked the files.
_period_of_memory: object = None
_period_of_files: object = object()
# Without a supervisor there are no periods, and only this shows that another node has been the primary.
_has_forwarded = False


def begin() -> None:
    """Keep what the site has cached while it was loaded. Call this at the end of that."""
    global _period_of_memory
    _period_of_memory = node.role_period()


def note_forwarding() -> None:
    global _has_forwarded
    _has_forwarded = True


def are_outdated(*, is_primary: bool) -> bool:
    """Return True if `clear` must run before the next view. Pass `is_primary` if that is known. Never block."""
    period = _current_period(is_primary)
    if period is None:
        return is_primary and _has_forwarded
    return period != _period_of_files


def clear(*, is_primary: bool) -> None:
    global _period_of_memory, _period_of_files, _has_forwarded
    with _lock:
        if not are_outdated(is_primary=is_primary):
            return
        period = _current_period(is_primary)
        # A single node is like one machine, whose caches stay valid.
        if site_conf.get_settings().has_other_nodes:
            if period is None or period != _period_of_memory:
                _clear_memory()
            _clear_files(period)
        _period_of_memory = _period_of_files = period
        _has_forwarded = False


def _current_period(is_primary: bool) -> tuple[int, int] | None:
    period = node.role_period()
    if period is None or not is_primary:
        return period
    # The supervisor counts the change a moment after LiteFS has made it.
    generation, role_changes = period
    return generation, role_changes | 1


def _clear_memory() -> None:
    for cache in _caches_of(LocMemCache):
        cache.clear()
    if sites := sys.modules.get("django.contrib.sites.models"):
        sites.Site.objects.clear_cache()
    if content_types := sys.modules.get("django.contrib.contenttypes.models"):
        content_types.ContentType.objects.clear_cache()


def _clear_files(period: tuple[int, int] | None) -> None:
    for cache in _caches_of(FileBasedCache):
        if period is None or cache.get(_PERIOD_KEY) != period:
            cache.clear()
            # After a full disk, the next process only empties the cache again.
            with suppress(OSError):
                cache.set(_PERIOD_KEY, period, None)


def _caches_of(kind: type[LocMemCache | FileBasedCache]) -> list[LocMemCache | FileBasedCache]:
    return [caches[alias] for alias in find_caches(kind)]  # type: ignore[misc]
