"""Views for `Visitor`, whose results a test can compare with the database."""

import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from django.conf import settings
from django.db import OperationalError, connection, connections, transaction
from django.db.models import F
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt

import litefs_django
from tests.support.project.models import Counter, Tag


def _call_service(request: HttpRequest) -> None:
    if "service" in request.GET:
        with open(request.GET["service"], "a") as calls:
            calls.write(f"{request.GET['name']}\n")


@csrf_exempt
def tag(request: HttpRequest) -> JsonResponse:
    """Create a tag. Names are not unique, so that duplicate writes are visible."""
    _call_service(request)
    Tag.objects.create(name=request.GET["name"])
    return JsonResponse({"node": _node_name()})


@csrf_exempt
def visit(request: HttpRequest, kind: str) -> JsonResponse:
    """Create a tag and add one to the visitor's counter, in one of TRANSACTIONS.

    It stays open for `hold` seconds, though not after `calm_after` (seconds of CLOCK_BOOTTIME).
    """
    _call_service(request)
    visitor = request.GET["visitor"]
    left = float(request.GET["calm_after"]) - time.clock_gettime(time.CLOCK_BOOTTIME)
    TRANSACTIONS[kind](visitor, request.GET["name"], max(0.0, min(float(request.GET["hold"]), left)))
    value = Counter.objects.get(name=visitor).value
    request.session["value"] = value
    return _answer(value, value)


def read(request: HttpRequest) -> JsonResponse:
    """Return the visitor's counters in the database and in the session, after `hold` seconds."""
    with transaction.atomic():
        counter = Counter.objects.filter(name=request.GET["visitor"]).first()
    time.sleep(float(request.GET["hold"]))
    return _answer(counter.value if counter else 0, request.session.get("value", 0))


def page(request: HttpRequest, kind: str) -> JsonResponse:
    """Keep SQLite's read lock for `seconds`, in one of READS."""
    READS[kind](float(request.GET["seconds"]))
    return JsonResponse(_server())


@csrf_exempt
def register(request: HttpRequest) -> JsonResponse:
    """Return a register's value, and replace it by `value` if there is one. A POST request, so the primary runs it."""
    name, value = request.GET["name"], request.GET.get("value")
    values = Counter.objects.filter(name=name).values_list("value", flat=True)
    if value is None:
        found = values.first()
    else:
        with transaction.atomic():
            found = values.first()
            Counter.objects.update_or_create(name=name, defaults={"value": value})
    return JsonResponse({**_server(), "value": found or 0})


def server_error(request: HttpRequest) -> JsonResponse:
    """Return the exception and the thread."""
    error = sys.exc_info()[1]
    return JsonResponse({**_server(), "error": f"{type(error).__name__}: {error}"}, status=500)


def _answer(value: int, session: int) -> JsonResponse:
    return JsonResponse({**_server(), "value": value, "session": session})


def _node_name() -> str:
    return str(settings.LITEFS.get("NODE") or socket.gethostname())


def _server() -> dict[str, object]:
    return {
        "node": _node_name(),
        "thread": f"{os.getpid()}/{threading.get_native_id()}",
        "package": litefs_django.__path__[0],
    }


def _count(visitor: str) -> None:
    if not Counter.objects.filter(name=visitor).update(value=F("value") + 1):
        Counter.objects.create(name=visitor, value=1)


def _autocommit(visitor: str, name: str, hold: float) -> None:
    Tag.objects.create(name=name)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE cluster_counter SET value = value + 1 WHERE name = %s", [visitor])
        is_new = not cursor.rowcount
    if is_new:
        Counter.objects.create(name=visitor, value=1)


def _atomic(visitor: str, name: str, hold: float) -> None:
    with transaction.atomic():
        Tag.objects.create(name=name)
        _count(visitor)
        time.sleep(hold)


@transaction.atomic
def _read_first(visitor: str, name: str, hold: float) -> None:
    """Read, then write, as many views with ATOMIC_REQUESTS do."""
    Counter.objects.filter(name=visitor).first()
    time.sleep(hold / 2)
    Tag.objects.create(name=name)
    _count(visitor)
    time.sleep(hold / 2)


def _savepoints(visitor: str, name: str, hold: float) -> None:
    with transaction.atomic():
        with suppress(ZeroDivisionError), transaction.atomic():
            Tag.objects.create(name=f"{name} rolled back")
            _count(visitor)
            raise ZeroDivisionError
        time.sleep(hold)
        with transaction.atomic():
            Tag.objects.create(name=name)
        _count(visitor)


def _commit_first(visitor: str, name: str, hold: float) -> None:
    """Wait between this commit and that of the session."""
    _atomic(visitor, name, 0.0)
    time.sleep(hold)


TRANSACTIONS: dict[str, Callable[[str, str, float], None]] = {
    "autocommit": _autocommit,
    "atomic": _atomic,
    "read-first": _read_first,
    "savepoints": _savepoints,
    "commit-first": _commit_first,
}


def _slow_query(seconds: float) -> None:
    """The query sleeps, so that a test's readers do not take the processor from its nodes."""
    with connection.cursor() as cursor:
        connection.connection.create_function("sleep", 1, time.sleep)
        prepared = connection.connection
        try:
            cursor.execute("SELECT sleep(%s) FROM sqlite_master LIMIT 1", [seconds])
        except OperationalError as error:
            if connection.connection is prepared or "no such function" not in str(error):
                raise
            _slow_query(seconds)  # a change of the role has replaced the connection
        else:
            cursor.fetchall()


@transaction.atomic
def _two_queries(seconds: float) -> None:
    Tag.objects.exists()
    time.sleep(seconds)
    Tag.objects.exists()


def _query_in_loop(seconds: float) -> None:
    """The inner query must not wait for the read around it."""
    for number, _ in enumerate(Tag.objects.order_by("pk")[:4].iterator(chunk_size=1)):
        if number == 0:
            time.sleep(seconds)
            Counter.objects.exists()


@transaction.atomic
def _file_in_transaction(seconds: float) -> None:
    """Another process reads the shared directory, while this one keeps its lock."""
    Tag.objects.exists()
    time.sleep(seconds)
    os.stat(os.path.join(settings.MEDIA_ROOT, "photo"))


@transaction.atomic
def _thread_in_transaction(seconds: float) -> None:
    """Another thread reads, while this one keeps its lock."""
    Tag.objects.exists()
    time.sleep(seconds)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(Counter.objects.exists).result()
        thread.submit(connections.close_all)


READS: dict[str, Callable[[float], None]] = {
    "autocommit": _slow_query,
    "atomic": _two_queries,
    "iterator": _query_in_loop,
    "file": _file_in_transaction,
    "thread": _thread_in_transaction,
}

urlpatterns = [
    path("tag/", tag),
    path("visit/<kind>/", visit),
    path("read/", read),
    path("page/<kind>/", page),
    path("register/", register),
]
handler500 = server_error
