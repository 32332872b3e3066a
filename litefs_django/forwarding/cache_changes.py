"""Records what a view changes in Django's caches, to undo it if the request starts again.

Otherwise the second run would find a lock, a count or an entry "being generated" of the first one. The changes are not
postponed instead, because other processes must see them while the view runs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from typing import Any

from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.utils.module_loading import import_string

from litefs_django import current_request
from litefs_django.current_request import RequestState
from litefs_django.forwarding.log import logger

_MISSING = object()
_UNCHANGED = object()

# True in a recorded method: backends implement some methods with others.
_is_recording: ContextVar[bool] = ContextVar("litefs_django_cache", default=False)


@dataclass(slots=True)
class _Change:
    """All changes of one key. `increments` were added to the entry before it was replaced or deleted."""

    cache: BaseCache
    key: Any
    version: int | None
    increments: int = 0
    previous: Any = _MISSING
    stored: Any = _UNCHANGED
    timeout: Any = DEFAULT_TIMEOUT

    def undo(self, *, may_restore: bool) -> None:
        cache, key, version = self.cache, self.key, self.version
        if self.stored is not _UNCHANGED and not self._is_replaced_by_others():
            if may_restore and self.previous is not _MISSING:
                # Django does not tell when an entry expires. It must not stay for ever if it was not meant to.
                cache.set(key, self.previous, self.timeout or DEFAULT_TIMEOUT, version=version)
            else:
                cache.delete(key, version=version)
        if self.increments and may_restore:
            with suppress(ValueError):  # it has expired
                cache.incr(key, -self.increments, version=version)

    def _is_replaced_by_others(self) -> bool:
        """Return True if another process has stored something since. Only simple values can be compared reliably."""
        if self.stored is not _MISSING and not isinstance(self.stored, (str, bytes, int)):
            return False
        return bool(self.cache.get(self.key, _MISSING, version=self.version) != self.stored)


class _Recorder:
    """Calls one method of a cache. Each public method has the parameters of that method in `BaseCache`."""

    def __init__(self, state: RequestState, cache: BaseCache, call: Callable[[], Any]) -> None:
        self._state = state
        self._cache = cache
        self._call = call

    def set(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: Any = None, *_: Any, **more: Any
    ) -> Any:
        # django-redis has nx=True for locks.
        return (
            self.add(key, value, timeout, version) if more.get("nx") else self.set_many({key: value}, timeout, version)
        )

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: Any = None, *_: Any, **__: Any
    ) -> Any:
        previous: Mapping[Any, Any] = {}
        if not self._state.has_written:
            with suppress(Exception):  # for example, an entry of a class that no longer exists
                previous = self._cache.get_many(list(data), version=version)
        result = self._call()
        for key, value in data.items():
            self._record(key, version, previous.get(key, _MISSING), value, timeout)
        return result

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: Any = None, *_: Any, **__: Any) -> Any:
        if is_added := self._call():
            self._record(key, version, _MISSING, value, timeout)
        return is_added

    def delete(self, key: Any, version: Any = None, *_: Any, **__: Any) -> Any:
        return self.delete_many([key], version)

    def delete_many(self, keys: Iterable[Any], version: Any = None, *_: Any, **__: Any) -> Any:
        if iter(keys) is keys:  # an iterator can be read only once
            return self._call()
        return self.set_many(dict.fromkeys(keys, _MISSING), version=version)

    def incr(self, key: Any, delta: int = 1, version: Any = None, *_: Any, **__: Any) -> Any:
        result = self._call()
        change = self._change(key, version)
        if isinstance(change.stored, int):
            change.stored += delta
        elif change.stored is _UNCHANGED:
            change.increments += delta
        return result

    def decr(self, key: Any, delta: int = 1, version: Any = None, *_: Any, **__: Any) -> Any:
        return self.incr(key, -delta, version)

    def _record(self, key: Any, version: int | None, previous: Any, stored: Any, timeout: Any) -> None:
        change = self._change(key, version)
        if change.stored is _UNCHANGED:
            change.previous, change.timeout = previous, timeout
        change.stored = _MISSING if timeout == 0 else stored

    def _change(self, key: Any, version: int | None) -> _Change:
        name = id(self._cache), self._cache.make_key(key, version)
        change: _Change = self._state.cache_changes.setdefault(name, _Change(self._cache, key, version))
        return change


def track() -> None:
    """Wrap the methods of each backend in CACHES. The database cache needs no help: it is part of the transaction."""
    from django.core.cache.backends.db import BaseDatabaseCache

    for entry in settings.CACHES.values():
        with suppress(ImportError, KeyError):  # Django reports it
            backend = import_string(entry["BACKEND"])
            if (
                isinstance(backend, type)
                and issubclass(backend, BaseCache)
                and not issubclass(backend, BaseDatabaseCache)
            ):
                for name in ("set", "set_many", "add", "delete", "delete_many", "incr", "decr"):
                    if not hasattr(method := getattr(backend, name), "litefs_records"):
                        setattr(backend, name, _recording(method, getattr(_Recorder, name)))


def undo(state: RequestState) -> None:
    """Undo the changes of a run that was stopped. After a commit only delete: the old entries may be outdated."""
    for change in reversed(state.cache_changes.values()):
        try:
            change.undo(may_restore=not state.has_written)
        except Exception as error:
            logger.warning("Cannot undo a change of a stopped view in the cache: %r", error)


def _recording(method: Callable[..., Any], record: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def wrapper(cache: BaseCache, *args: Any, **kwargs: Any) -> Any:
        if (state := current_request.get()) is None or _is_recording.get():
            return method(cache, *args, **kwargs)
        token = _is_recording.set(True)
        try:
            return record(_Recorder(state, cache, lambda: method(cache, *args, **kwargs)), *args, **kwargs)
        finally:
            _is_recording.reset(token)

    wrapper.litefs_records = True  # type: ignore[attr-defined]
    return wrapper
