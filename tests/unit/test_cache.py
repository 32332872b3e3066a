"""tests/cluster/forwarding/test_cache.py counts on several nodes."""

import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import OperationalError, connection
from django.test import override_settings
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from litefs_django.cache import DatabaseCache
from tests.unit.database import django_db_setup

__all__ = ["django_db_setup"]

pytestmark = pytest.mark.django_db


def make_cache(**options: int) -> DatabaseCache:
    configured = {"BACKEND": "litefs_django.cache.DatabaseCache", "LOCATION": "counters"}
    with override_settings(CACHES={"default": configured}):
        call_command("createcachetable")
    return DatabaseCache("counters", {"OPTIONS": options})


def expiry() -> object:
    with connection.cursor() as cursor:
        return cursor.execute("SELECT expires FROM counters").fetchall()


def test_counting_keeps_the_expiry() -> None:
    cache = make_cache()
    cache.set("a", 1, 86400, version=2)
    before = expiry()
    assert (cache.incr("a", 5, 2), cache.decr("a", 2, 2), async_to_sync(cache.aincr)("a", 1, 2)) == (6, 4, 5)
    assert (cache.get("a", version=2), expiry()) == (5, before)
    cache.set("expired", 1, -5)
    for key in ("a", "expired"):
        with pytest.raises(ValueError, match="not found"):
            cache.incr(key)


@pytest.mark.parametrize(("options", "kept"), [({}, 1), ({"CULL_FREQUENCY": 0}, 1), ({"MAX_ENTRIES": 100}, None)])
def test_other_keys_reset_no_counter(options: dict[str, int], kept: int | None) -> None:
    cache = make_cache(**options)
    cache.set_many({"a": 1, **{f"b{number}": 1 for number in range(310)}})
    assert cache.get("a") == kept


@pytest.mark.parametrize(
    "read",
    [
        lambda cache: cache.get("lock"),
        lambda cache: cache.get_many(["lock", "other"]),
        lambda cache: cache.has_key("lock"),
        lambda cache: async_to_sync(cache.aget)("lock"),
        lambda cache: async_to_sync(cache.aget_many)(["lock"]),
    ],
)
def test_reading_an_expired_entry_writes_nothing(read: Callable[[DatabaseCache], object]) -> None:
    """A DELETE would remove the lock that another request has taken since the SELECT."""
    cache = make_cache()
    cache.set("lock", 1, -5)
    with CaptureQueriesContext(connection) as queries:
        assert not read(cache)
    assert {query["sql"].split()[0] for query in queries} == {"SELECT"}


def test_all_methods_agree_on_the_expiry(monkeypatch: pytest.MonkeyPatch) -> None:
    cache, now = make_cache(), 2_000_000_000.75
    monkeypatch.setattr(time, "time", lambda: now)
    monkeypatch.setattr(timezone, "now", lambda: datetime.fromtimestamp(now, UTC))
    monkeypatch.setattr("django.core.cache.backends.db.tz_now", timezone.now)
    for key in ("lock", "touched", "counted"):
        assert cache.add(key, 1, 1)
    now += 0.875
    assert (cache.get("lock"), cache.has_key("lock"), cache.add("lock", 2)) == (1, True, False)
    now += 0.25
    assert (cache.get("lock"), cache.has_key("lock"), cache.add("lock", 2)) == (None, False, True)
    assert (cache.touch("touched"), cache.get("touched")) == (False, None)
    assert cache.get_or_set("counted", 5) == cache.incr("counted") - 1 == 5


def test_touch() -> None:
    cache = make_cache()
    cache.set("a", 1)
    cache.set("expired", 1, -5)
    assert [cache.touch(key, None) for key in ("a", "expired", "missing")] == [True, False, False]
    assert cache.get_many(["a", "expired", "missing"]) == {"a": 1}
    assert (cache.touch("a", 0), cache.get("a")) == (True, None)


def test_a_full_cache_keeps_the_lock_that_add_asks_for() -> None:
    cache = make_cache(MAX_ENTRIES=5)
    cache.set_many(dict.fromkeys("abcdef", 1))
    assert not cache.add("a", 2)


def test_expired_entries_make_room_first() -> None:
    cache = make_cache(MAX_ENTRIES=5)
    cache.set_many(dict.fromkeys("abcd", 1))
    cache.set_many(dict.fromkeys("xy", 1), -5)
    cache.set("e", 1)
    assert len(cache.get_many("abcde")) == 5


@pytest.mark.parametrize(("options", "key"), [({}, "new"), ({"MAX_ENTRIES": 5}, "old")])
def test_only_a_new_entry_under_a_limit_counts_the_table(options: dict[str, int], key: str) -> None:
    cache = make_cache(**options)
    cache.set("old", 1)
    with CaptureQueriesContext(connection) as queries:
        cache.set(key, 2)
    assert not [query for query in queries if "COUNT" in query["sql"]]
    assert cache.get(key) == 2


@pytest.mark.parametrize("is_async", [False, True])
def test_a_new_version_is_one_transaction(is_async: bool) -> None:
    cache, blocks = make_cache(), []
    cache.set("a", 1)

    def note_block(execute: Callable[..., Any], sql: str, *rest: Any) -> Any:
        if "counters" in sql:
            blocks.append(connection.atomic_blocks[outside:][:1])
        return execute(sql, *rest)

    outside = len(connection.atomic_blocks)
    with connection.execute_wrapper(note_block):
        assert (async_to_sync(cache.aincr_version) if is_async else cache.incr_version)("a") == 2
    assert blocks[0]
    assert all(block == blocks[0] for block in blocks)
    assert (cache.get("a"), cache.get("a", version=2)) == (None, 1)


def test_a_missing_table_is_an_error() -> None:
    with pytest.raises(OperationalError, match="no such table"):
        DatabaseCache("missing", {}).set("a", 1)
