"""Views that use a database that is not on LiteFS, and then save the session, which only the primary can."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from django.db import connections, transaction
from django.db.utils import IntegrityError
from django.http import HttpRequest, JsonResponse
from django.urls import path

from tests.support.project.urls import urlpatterns as common
from tests.support.project.views import respond


class BlockedError(Exception):
    pass


def execute(*statements: Any) -> None:
    with connections["other"].cursor() as cursor:
        for sql in statements:
            cursor.execute(sql)


def block() -> None:
    def blocker(*args: Any) -> None:
        raise BlockedError

    with suppress(BlockedError), connections["other"].execute_wrapper(blocker):
        execute("SELECT 1")


def add(name: str) -> None:
    execute(f"INSERT INTO kept VALUES ('{name}')")


def roll_back() -> None:
    with transaction.atomic("other"):
        with suppress(ZeroDivisionError), transaction.atomic("other"):
            add("in a savepoint")
            _ = 1 / 0
        execute("SELECT 1")


def violate() -> None:
    """Fail to insert a row that is there."""
    with suppress(IntegrityError):
        add("there")


def fail_in_hook() -> None:
    """Commit, but skip the hooks after the one that fails."""
    with suppress(ZeroDivisionError), transaction.atomic("other"):
        transaction.on_commit(lambda: 1 / 0, using="other")
        add("before a hook")


def add_some() -> None:
    """Insert one row before the statement fails."""
    with suppress(IntegrityError), connections["other"].cursor() as cursor:
        cursor.executemany("INSERT INTO kept VALUES (%s)", [["one of two"], ["one of two"]])


READS: dict[str, Callable[[], None]] = {
    "blocked": block,
    "comment": partial(execute, "-- a comment\nSELECT 1"),
    "cte": partial(execute, "WITH x AS (SELECT 'last update') SELECT * FROM x"),
    "rollback": roll_back,
    "violation": violate,
}
WRITES: dict[str, Callable[[], None]] = {
    "write": partial(add, "written"),
    "hook": fail_in_hook,
    "many": add_some,
}


def use(request: HttpRequest, how: str) -> JsonResponse:
    (READS | WRITES)[how]()
    request.session["how"] = how
    return respond(wrappers=len(connections["other"].execute_wrappers))


def create(request: HttpRequest) -> JsonResponse:
    execute("DROP TABLE IF EXISTS kept", "CREATE TABLE kept (name varchar(100) UNIQUE)")
    add("there")
    return respond()


urlpatterns = [*common, path("other/<str:how>/", use), path("create/", create)]
