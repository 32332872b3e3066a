"""Caches, sessions, queues and channel layers that expect a server on localhost."""

from pathlib import Path

import pytest
from django.core.management import call_command
from django.utils.module_loading import import_string

from litefs_django.deploy.review.fixes import check_needs, find_fixes
from tests.unit.database import django_db_setup
from tests.unit.deploy.review.test_settings_findings import Site

__all__ = ["django_db_setup"]

SESSIONS = "django.contrib.sessions"
REDIS = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": "redis://:hunter2@127.0.0.1:6379/1"}


@pytest.mark.django_db
@pytest.mark.parametrize("machines", ["a", "abc"])
def test_caches_move_into_the_database(tmp_path: Path, machines: str) -> None:
    remote = REDIS | {"LOCATION": "redis://10.0.0.9"}
    caches = {
        "default": REDIS | {"TIMEOUT": 7, "OPTIONS": {"MAX_ENTRIES": 1}},
        "page-parts": {"BACKEND": "memcached", "LOCATION": ["localhost:11211"]},
        "remote": remote,
    }
    site = Site(tmp_path, machines, CACHES=caches)
    (finding,) = find_fixes(site.project, {})
    assert "hunter2" not in str(finding)
    site.follow([finding])
    assert check_needs(site.project, {}) == []
    assert site.values["CACHES"].pop("remote") == remote

    entries = site.values["CACHES"].values()
    default, parts = (import_string(entry["BACKEND"])(entry["LOCATION"], entry) for entry in entries)
    call_command("createcachetable", *(entry["LOCATION"] for entry in entries))
    default.set_many({"a": 1, "b": 2, "c": 3})
    parts.clear()
    assert (len(default.get_many("abc")), default.default_timeout) == (3, 7)


@pytest.mark.parametrize(
    ("values", "moves"),
    [
        ({"SESSION_ENGINE": f"{SESSIONS}.backends.cache"}, True),
        ({"SESSION_ENGINE": f"{SESSIONS}.backends.cached_db"}, True),
        ({"SESSION_ENGINE": "redis_sessions.session", "SESSION_REDIS": {"host": "localhost"}, "CACHES": {}}, True),
        ({"SESSION_ENGINE": f"{SESSIONS}.backends.cache", "SESSION_CACHE_ALIAS": "other"}, False),
        ({"SESSION_ENGINE": f"{SESSIONS}.backends.cache", "INSTALLED_APPS": []}, False),  # it would lack its table
        ({"SESSION_ENGINE": f"{SESSIONS}.backends.signed_cookies"}, False),
    ],
)
def test_sessions_follow_their_cache(tmp_path: Path, values: dict[str, object], moves: bool) -> None:
    site = Site(tmp_path, "abc", **{"CACHES": {"default": REDIS}, "INSTALLED_APPS": [SESSIONS], **values})
    site.follow(find_fixes(site.project, {}))
    assert site.values["SESSION_ENGINE"] == (f"{SESSIONS}.backends.db" if moves else values["SESSION_ENGINE"])
    assert check_needs(site.project, {}) == []


def test_a_cache_that_a_queue_uses_stays(tmp_path: Path) -> None:
    site = Site(tmp_path, CACHES={"default": REDIS}, RQ_QUEUES={"high": {"USE_REDIS_CACHE": "default"}})
    (finding,) = check_needs(site.project, {})
    assert (finding.code, finding.fix) == ("E119", None)


def test_a_server_that_one_machine_has_stays(tmp_path: Path) -> None:
    site = Site(tmp_path, "a", CACHES={"default": REDIS})
    site.values["LITEFS_DEPLOY"]["PACKAGES"] = ["redis-server"]
    assert check_needs(site.project, {}) == []


def test_the_choices_of_a_cluster(tmp_path: Path) -> None:
    layers = {"default": {"CONFIG": {"hosts": [("127.0.0.1", 6379)]}}}
    site = Site(tmp_path, CELERY_BROKER_URL="redis://localhost", CHANNEL_LAYERS=layers)
    queue, layer = (finding for finding in check_needs(site.project, {}) if finding.code == "E119")
    assert (queue.fix, queue.lines, queue.hint.count("\n\t- ")) == (None, (), 3)
    assert (layer.fix, layer.hint.count("\n\t- ")) == (None, 2)
    site.follow([layer])
    assert [finding for finding in check_needs(site.project, {}) if finding.code == "E119"] == [queue]
