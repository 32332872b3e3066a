"""A site that uses the database at each point of a request's life. A query parameter chooses the point."""

import multiprocessing
import os
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import parse_qs

from django.core.handlers.base import BaseHandler
from django.core.signals import request_finished, request_started
from django.db import connection, transaction
from django.http import HttpRequest, HttpResponse, JsonResponse, StreamingHttpResponse
from django.test import AsyncClient, Client, RequestFactory
from django.urls import path
from django.utils.encoding import force_str
from django.views.decorators.csrf import csrf_exempt

from litefs_django.decorators import runs_on_primary
from litefs_django.exceptions import NotPrimaryError
from tests.support.project import urls
from tests.support.project.models import Author
from tests.support.project.views import add, respond, wait

_local = threading.local()


def _parameter(name: str, arguments: dict[str, Any]) -> str:
    query = arguments["environ"]["QUERY_STRING"] if "environ" in arguments else arguments["scope"]["query_string"]
    return str(parse_qs(force_str(query)).get(name, [""])[0])


def write_at_start(**arguments: Any) -> None:
    _local.at_finish = _parameter("at_finish", arguments)
    if name := _parameter("at_start", arguments):
        add(name)


async def awrite_at_start(**arguments: Any) -> None:
    if name := _parameter("async_at_start", arguments):
        await Author.objects.acreate(name=name)


@runs_on_primary
def add_on_primary(name: str) -> None:
    add(name)
    _local.at_finish = "the call has counted as a request"


def write_at_finish(**arguments: Any) -> None:
    name = vars(_local).pop("at_finish", "")
    if name == "called":
        add_on_primary(name)
        print("The call has returned.", flush=True)
    elif name:
        add(name)


request_started.connect(write_at_start)
request_started.connect(awrite_at_start)
request_finished.connect(write_at_finish)


def hooks(request: HttpRequest) -> JsonResponse:
    """Return the order in which a hook and the code after its block have run."""
    order = []
    with transaction.atomic():
        Author.objects.exists()
        transaction.on_commit(lambda: order.append("hook"))
    order.append("after")
    return respond(order=order)


def stream(request: HttpRequest) -> StreamingHttpResponse:
    def chunks() -> Iterator[str]:
        yield "begun "
        add("streamed")
        yield "ended"

    async def achunks() -> AsyncIterator[str]:
        yield "begun "
        await Author.objects.acreate(name="streamed")
        yield "ended"

    return StreamingHttpResponse(achunks() if hasattr(request, "scope") else chunks())


def _run_child() -> None:
    try:
        add(f"child saw {Author.objects.count()}")
    except Exception as error:
        print(f"child: {type(error).__name__}", flush=True)
        os._exit(1)
    # In older Pythons, the normal exit gives code 1 if a thread of a ThreadPoolExecutor has forked.
    os._exit(0)


def fork(request: HttpRequest) -> JsonResponse:
    """The child inherits an open connection."""
    Author.objects.exists()
    child = multiprocessing.get_context("fork").Process(target=_run_child)
    child.start()
    child.join()
    return respond(code=child.exitcode, count=Author.objects.count())


@csrf_exempt
def waits(request: HttpRequest) -> HttpResponse:
    """Wait for a file, before or after the first query. Then read, and write if asked to."""
    if "reads_first" in request.GET:
        with connection.cursor() as cursor:
            cursor.execute("SELECT count(*) FROM cluster_author").fetchall()
    wait(request)
    if not Author.objects.filter(name=request.GET["name"]).exists() and "writes" in request.GET:
        add(request.GET["name"])
    return respond()


class Draft(BaseHandler):
    """Passes a request through MIDDLEWARE, as Wagtail's preview does."""

    def _get_response(self, request: HttpRequest) -> HttpResponse:
        if name := request.GET["name"]:
            add(name)
        return HttpResponse("draft")


def _respond_after(inner: Any) -> JsonResponse:
    print(f"inner status {inner.status_code}", flush=True)
    return respond(inner=inner.content.decode())


def preview(request: HttpRequest) -> JsonResponse:
    handler = Draft()
    handler.load_middleware()
    made_up = RequestFactory().get("/who/", {"name": request.GET["name"]}, headers={"host": request.get_host()})
    return _respond_after(handler.get_response(made_up))


def batch(request: HttpRequest) -> JsonResponse:
    return _respond_after(Client().post("/post/", {"name": request.GET["name"]}))


@transaction.non_atomic_requests
async def abatch(request: HttpRequest) -> JsonResponse:
    return _respond_after(await AsyncClient().post("/post/", {"name": request.GET["name"]}))


def threads(request: HttpRequest) -> JsonResponse:
    """Write in two threads, of which one handles the error."""

    def survive() -> None:
        with suppress(NotPrimaryError):
            add("careful")

    for target, name in ((survive, "careful"), (partial(add, "careless"), "careless")):
        thread = threading.Thread(target=target, name=name)
        thread.start()
        thread.join()
    return respond()


urlpatterns = [
    *(path(f"{view.__name__}/", view) for view in (preview, batch, abatch, threads)),
    *(path(f"{view.__name__}/", view) for view in (hooks, stream, fork, waits)),
    *urls.urlpatterns,
]
