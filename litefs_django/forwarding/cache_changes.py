"""Records what a view changes in Django's caches, to undo it if the request starts again.

Otherwise the second run would find a lock or a count that the first one left. The changes cannot be postponed, because
other processes must see them while the view runs.
"""

from __future__ import annotations

import pickle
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
    """All changes of one key. The increments were added before and after the entry was last replaced or deleted."""

    cache: BaseCache
    key: Any
    version: int | None
    increments: int = 0
    previous: Any = _MISSING
    stored: Any = _UNCHANGED
    timeout: Any = DEFAULT_TIMEOUT
    later_increments: int = 0

    def undo(self) -> None:
        cache, key, version, increments = self.cache, self.key, self.version, self.increments
        if self.stored is _UNCHANGED:
            pass
        elif not self._is_own(cache.get(key, _MISSING, version=version)):
            increments = self.later_increments
        elif self.previous is _MISSING:
            cache.delete(key, version=version)
        else:
            # Django does not expose the old entry's expiry, so never restore it without a timeout.
            cache.set(key, self.previous, self.timeout or DEFAULT_TIMEOUT, version=version)
        if increments:
            with suppress(ValueError):  # it has expired
                cache.incr(key, -increments, version=version)

    def _is_own(self, current: Any) -> bool:
        """Return False if another request has stored or deleted the entry since."""
        stored = self.stored + self.later_increments if self.later_increments else self.stored
        if current is _MISSING or stored is _MISSING:
            return current is stored
        with suppress(Exception):  # an array has no truth value
            if current == stored or pickle.dumps(current) == pickle.dumps(pickle.loads(pickle.dumps(stored))):
                return True
        # A response, for example, changes after it was stored, and cannot be compared.
        return type(current) is type(stored) and type(stored).__eq__.__qualname__ == "object.__eq__"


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
            change.later_increments += delta
        elif change.stored is _UNCHANGED:
            change.increments += delta
        return result

    def decr(self, key: Any, delta: int = 1, version: Any = None, *_: Any, **__: Any) -> Any:
        return self.incr(key, -delta, version)

    def _record(self, key: Any, version: int | None, previous: Any, stored: Any, timeout: Any) -> None:
        change = self._change(key, version)
        if change.stored is _UNCHANGED:
            change.previous, change.timeout = previous, timeout
        change.stored, change.later_increments = _MISSING if timeout == 0 else stored, 0

    def _change(self, key: Any, version: int | None) -> _Change:
        name = id(self._cache), self._cache.make_key(key, version)
        change: _Change = self._state.cache_changes.setdefault(name, _Change(self._cache, key, version))
        return change


def track() -> None:
    """Wrap the methods of each backend in CACHES. Skip the database cache, which is part of the transaction."""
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
    """Undo the changes of a run that was stopped before its first commit."""
    for change in reversed(state.cache_changes.values()):
        try:
            change.undo()
        except Exception as error:
            logger.warning("Cannot undo a change of a stopped view in the cache: %r", error)


def _recording(method: Callable[..., Any], record: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def wrapper(cache: BaseCache, *args: Any, **kwargs: Any) -> Any:
        if (state := current_request.get()) is None or state.has_written or _is_recording.get():
            return method(cache, *args, **kwargs)
        token = _is_recording.set(True)
        try:
            return record(_Recorder(state, cache, lambda: method(cache, *args, **kwargs)), *args, **kwargs)
        finally:
            _is_recording.reset(token)

    wrapper.litefs_records = True  # type: ignore[attr-defined]
    return wrapper
