"""tests/cluster/forwarding/test_cache.py counts on several nodes."""

from __future__ import annotations

import pytest
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import connection

from litefs_django.cache import DatabaseCache

pytestmark = pytest.mark.django_db


def make_cache(**options: int) -> DatabaseCache:
    call_command("createcachetable", "counters")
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


@pytest.mark.parametrize(("options", "kept"), [({}, 1), ({"MAX_ENTRIES": 100}, None)])
def test_other_keys_reset_no_counter(options: dict[str, int], kept: int | None) -> None:
    cache = make_cache(**options)
    cache.set_many({"a": 1, **{f"b{number}": 1 for number in range(310)}})
    assert cache.get("a") == kept
