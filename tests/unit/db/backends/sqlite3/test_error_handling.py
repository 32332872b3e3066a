"""Database errors that only the right moment can cause. tests/cluster has all others, with a real LiteFS."""

import sqlite3

import pytest
from django.db import OperationalError
from django.http import HttpRequest
from pytest_django import Settings

from litefs_django.conf.settings import Node
from litefs_django.db.backends.sqlite3.error_handling import (
    DiskFull,
    LiteFSUnavailable,
    StandbyMissing,
    _is_cache_write,
    raise_for_request,
)
from litefs_django.db.current_request import RequestState
from litefs_django.exceptions import ForwardRequest, NotPrimaryError


@pytest.mark.parametrize("is_read_only_view", [True, False])
def test_write_is_forwarded_if_the_node_loses_its_role_after_the_transaction_got_stale(is_read_only_view: bool) -> None:
    stale = sqlite3.OperationalError("database is locked")
    stale.sqlite_errorname = "SQLITE_BUSY_SNAPSHOT"
    error = NotPrimaryError("The node has just lost the primary role.", "default", Node(name="web1", address="a"), None)
    error.__cause__ = stale
    with RequestState(HttpRequest(), may_restart=True).as_current() as request:
        if is_read_only_view:
            request.begun_without_lock.add("default")
        with pytest.raises(ForwardRequest):
            raise_for_request(error, "default")
    assert (request.stopped_by, request.needs_writer_lock) == (error, is_read_only_view)


@pytest.mark.parametrize(
    ("cause", "may_restart", "outcome"),
    [
        (LiteFSUnavailable, True, "stopped"),
        (LiteFSUnavailable, False, "failure"),
        (DiskFull, True, "failure"),
        (StandbyMissing, True, "failure"),
        (sqlite3.OperationalError, True, "the site's own"),
    ],
)
def test_only_a_view_that_can_succeed_later_is_stopped(cause: type[Exception], may_restart: bool, outcome: str) -> None:
    error = OperationalError("It has failed.")
    error.__cause__ = cause("It has failed.")
    expected = ForwardRequest if outcome == "stopped" else OperationalError
    with RequestState(HttpRequest(), may_restart=may_restart).as_current() as request, pytest.raises(expected):
        raise_for_request(error, "default")
    assert (request.stopped_by is error, request.failure is error) == (outcome == "stopped", outcome == "failure")


@pytest.mark.parametrize("other", [{"BACKEND": "copy.copy"}, {"BACKEND": "missing.Cache"}, {}])
def test_a_cache_without_a_class(settings: Settings, other: dict[str, str]) -> None:
    database_cache = {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "entries"}
    settings.CACHES = {"other": other, "default": database_cache}
    assert _is_cache_write('DELETE FROM "entries"')
    assert not _is_cache_write('DELETE FROM "orders"')
