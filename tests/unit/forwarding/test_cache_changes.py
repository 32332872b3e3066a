"""A view that is stopped leaves the caches as it found them."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from pathlib import Path
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.core.cache import BaseCache, caches
from django.http import HttpResponse
from django.test import override_settings
from hypothesis import HealthCheck, given, settings, strategies
from litefs_django.db.backends.sqlite3.commit_hooks import run_once
from litefs_django.db.side_effects import SideEffects

from litefs_django.db.current_request import RequestState
from litefs_django.forwarding import cache_changes
from tests.unit.contracts import covers

KEYS = ["a", "b"]
CHANGES: list[Callable[[BaseCache, str], object]] = [
    lambda cache, key: cache.set(key, 7, None),
    lambda cache, key: cache.set(key=key, value=8, timeout=0),
    lambda cache, key: cache.set_many({key: 9, "b": 10}),
    lambda cache, key: cache.add(key, 11),
    lambda cache, key: cache.get_or_set(key, 12),
    lambda cache, key: cache.delete(key),
    lambda cache, key: cache.delete_many(KEYS),
    lambda cache, key: cache.incr(key, 2),
    lambda cache, key: cache.decr(key),
    lambda cache, key: cache.incr_version(key),
    lambda cache, key: async_to_sync(cache.aset)(key, 13),
]


@pytest.fixture(params=["locmem.LocMemCache", "filebased.FileBasedCache"])
def cache(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[BaseCache]:
    backend = {"BACKEND": f"django.core.cache.backends.{request.param}", "LOCATION": str(tmp_path)}
    with override_settings(CACHES={"default": backend}):
        for _ in range(2):
            cache_changes.track()
        yield caches["default"]


@contextmanager
def stopped_view() -> Iterator[RequestState]:
    with RequestState(None).as_current() as state:
        yield state
    cache_changes.undo(state)


def elsewhere(function: Callable[..., object], *args: Any) -> None:
    Context().run(function, *args)


@pytest.mark.slow
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(strategies.lists(strategies.tuples(strategies.sampled_from(CHANGES), strategies.sampled_from(KEYS)), max_size=6))
def test_any_changes(cache: BaseCache, changes: list[tuple[Callable[[BaseCache, str], object], str]]) -> None:
    cache.clear()
    cache.set("a", 1)
    with stopped_view():
        for change, key in changes:
            with suppress(ValueError):  # the key is missing
                change(cache, key)
    assert (cache.get_many(KEYS), cache.get_many(KEYS, version=2)) == ({"a": 1}, {})


def test_a_list_that_is_changed_in_place(cache: BaseCache) -> None:
    """REST framework's throttles do that. Deleting the entry would reset the limit."""
    cache.set("history", [1])
    with stopped_view():
        history = cache.get("history")
        history.append(2)
        cache.set("history", history)
    assert cache.get("history") == [1]


def test_changes_of_other_requests_stay(cache: BaseCache) -> None:
    cache.set("count", 1)
    with stopped_view():
        cache.set("state", "generating")
        cache.incr("count")
        cache.add("lock", 1)
        cache.delete("lock")
        elsewhere(cache.set, "state", "exists")
        elsewhere(cache.incr, "count")
        elsewhere(cache.add, "lock", 1)
    assert cache.get_many(["state", "count", "lock"]) == {"state": "exists", "count": 2, "lock": 1}


def test_a_restored_entry_expires(cache: BaseCache, monkeypatch: pytest.MonkeyPatch) -> None:
    cache.set("state", "missing", 5)
    with stopped_view():
        cache.set("state", "generating", None)
    assert cache.get("state") == "missing"
    later = time.time() + 301
    monkeypatch.setattr(time, "time", lambda: later)
    assert cache.get("state") is None


def test_lists_and_counts_that_other_requests_change_meanwhile(cache: BaseCache) -> None:
    cache.set_many({"history": [1], "session": {"user": 1}})
    with stopped_view():
        cache.set_many({"history": [1, 2], "session": {"user": 1, "cart": 2}, "page": HttpResponse()})
        cache.add("count", 0)
        cache.incr("count")
        elsewhere(cache.set, "history", [1, 2, 3])
        elsewhere(cache.delete, "session")
        elsewhere(cache.incr, "count")
    assert cache.get_many(["history", "session", "page", "count"]) == {"history": [1, 2, 3], "count": 1}


@covers("cache.get_or_set", "cache.aget_or_set")
def test_a_stale_view_leaves_its_counters_but_no_results(cache: BaseCache) -> None:
    with RequestState(None, skips_optional_writes=True).as_current() as state:
        cache.get_or_set("authors", 1)
        async_to_sync(cache.aget_or_set)("books", 1)
        cache.add("visits", 1)
    cache_changes.undo_stores(state)
    assert cache.get_many(["authors", "books", "visits"]) == {"visits": 1}


def test_a_stale_view_leaves_no_results_of_its_hooks(cache: BaseCache) -> None:
    with RequestState(None, skips_optional_writes=True).as_current() as state:
        run_once(lambda: cache.set("authors", ["old"]))()
    cache_changes.undo_stores(state)
    assert "authors" not in cache


def test_a_second_attempt_ends_with_the_entries_of_one_run(cache: BaseCache) -> None:
    """The hook that releases the view's lock has to run again, and the other one must not."""
    effects = SideEffects()
    cache.set("visits", 0)
    for is_last in (False, True):
        effects.begin_attempt()
        with RequestState(None).as_current() as state:
            state.side_effects = effects
            assert cache.add("lock", 1)
            run_once(lambda: cache.delete("lock"))()
            run_once(lambda: cache.incr("visits"))()
        if not is_last:
            cache_changes.undo(state)
    assert cache.get_many(["lock", "visits"]) == {"visits": 1}
