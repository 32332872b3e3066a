"""Cases that run both on real nodes and with `litefs_django.testing`. EXPECTED holds for both."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from django.conf import settings
from django.db import OperationalError, connection, transaction
from django.http import HttpRequest, HttpResponse, StreamingHttpResponse
from django.test import Client
from django.urls import path
from django.views.decorators.csrf import csrf_exempt

import litefs_django
from litefs_django.decorators import handles_not_primary, reads, runs_on_primary, writes
from tests.support.project.models import Tag


@runs_on_primary
def create(name: str) -> str:
    Tag.objects.create(name=name)
    return role()


def role() -> str:
    return "primary" if litefs_django.is_primary() else "replica"


def outcome(action: Callable[[], object]) -> str:
    try:
        action()
    except (OperationalError, transaction.TransactionManagementError) as error:
        return type(error).__name__
    return "ok"


def execute(sql: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql)


def in_thread(action: Callable[[], object]) -> str:
    def run() -> str:
        try:
            return outcome(action)
        finally:
            connection.close()
            if connection.connection is not None:  # Django keeps an in-memory database open
                connection.connection.close()

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(run).result()


def write_in_atomic(name: str) -> None:
    with transaction.atomic():
        Tag.objects.count()
        Tag.objects.create(name=name)


ACTIONS: dict[str, Callable[[str], object]] = {
    "read": lambda name: outcome(Tag.objects.count),
    "create": lambda name: outcome(lambda: Tag.objects.create(name=name)),
    "atomic": lambda name: outcome(lambda: write_in_atomic(name)),
    "update-nothing": lambda name: outcome(lambda: Tag.objects.filter(name="").update(name="")),
    "with-select": lambda name: outcome(lambda: execute("WITH a AS (SELECT 1) SELECT * FROM a")),
    "with-delete": lambda name: outcome(lambda: execute("WITH a AS (SELECT 0) DELETE FROM cluster_tag WHERE id IN a")),
    "temporary": lambda name: outcome(lambda: execute("CREATE TEMP TABLE IF NOT EXISTS scratch (a)")),
    "function": create,
    "inner": lambda name: (
        Client(SERVER_NAME=settings.ALLOWED_HOSTS[-1].replace("*", "any")).post(f"/inner/?name={name}").content.decode()
    ),
    "thread": lambda name: in_thread(lambda: Tag.objects.create(name=name)),
    "function-in-thread": lambda name: in_thread(lambda: create(name)),
    "function-in-atomic": lambda name: in_thread(transaction.atomic(lambda: create(name))),
}


@csrf_exempt
def view(request: HttpRequest, action: str) -> HttpResponse:
    name = request.GET["name"]
    print(f"RUN {name} {role()} {len(request.body)}", flush=True)
    return HttpResponse(str(ACTIONS[action](name)))


@csrf_exempt
def stream(request: HttpRequest, action: str) -> StreamingHttpResponse:
    def chunks() -> Iterator[Any]:
        yield view(request, action).content

    return StreamingHttpResponse(chunks())


VIEWS = {
    "default": view,
    "plain": view,
    "listed": view,
    "writes": writes(view),
    "reads": reads(view),
    "handles": handles_not_primary(view),
    "stream": stream,
}
urlpatterns = [path(f"{kind}/{each}/", VIEWS[kind], {"action": each}) for kind in VIEWS for each in ACTIONS]
urlpatterns.append(path("inner/", lambda request: HttpResponse(ACTIONS["create"](request.GET["name"]))))
READS = ["/plain/*", "/listed/*", "/writes/*", "/handles/*"]
WRITES = ["/listed/*"]

TWICE = ["replica", "primary"]
# By method and path: the role in each run of the view, its response, and the number of new rows.
EXPECTED = {
    "GET /default/read/": (["primary"], "ok", 0),
    "GET /default/create/": (["primary"], "ok", 1),
    "GET /default/thread/": (["primary"], "ok", 1),
    "GET /stream/create/": (["primary"], "ok", 1),
    "GET /plain/read/": (["replica"], "ok", 0),
    "POST /plain/read/": (["primary"], "ok", 0),
    "POST /plain/create/": (["primary"], "ok", 1),
    "GET /plain/create/": (TWICE, "ok", 1),
    "GET /plain/inner/": (TWICE, "ok", 1),
    "GET /plain/atomic/": (TWICE, "ok", 1),
    "GET /plain/update-nothing/": (TWICE, "ok", 0),
    "GET /plain/with-select/": (["replica"], "ok", 0),
    "GET /plain/with-delete/": (TWICE, "ok", 0),
    "GET /plain/temporary/": (["replica"], "ok", 0),
    "GET /plain/function/": (TWICE, "primary", 1),
    "GET /listed/create/": (["primary"], "ok", 1),
    "GET /writes/create/": (["primary"], "ok", 1),
    "POST /reads/read/": (["replica"], "ok", 0),
    "POST /reads/create/": (TWICE, "ok", 1),
    "GET /handles/create/": (["replica"], "NotPrimaryError", 0),
    "GET /handles/atomic/": (["replica"], "NotPrimaryError", 0),
    "POST /stream/create/": (["primary"], "ok", 1),
    "GET /plain/thread/": (["replica"], "NotPrimaryError", 0),
    "POST /plain/thread/": (["primary"], "ok", 1),
    "GET /plain/function-in-thread/": (["replica"], "ok", 1),
    "GET /plain/function-in-atomic/": (["replica"], "TransactionManagementError", 0),
}


def commit(name: str, *, is_atomic: bool) -> dict[str, object]:
    """Return what a caller sees of a commit with an unknown outcome."""
    hooks: list[str] = []

    def write() -> None:
        Tag.objects.create(name=name)
        transaction.on_commit(lambda: hooks.append("ran"))

    found = outcome(transaction.atomic(write) if is_atomic else write)
    return {"outcome": found, "hooks": hooks, "in_atomic": not transaction.get_autocommit()}


UNKNOWN = {"outcome": "CommitOutcomeUnknown", "hooks": [], "in_atomic": False}
