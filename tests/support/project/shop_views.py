"""Views that run the steps in their query string, as any site might. They also work without litefs_django.

The parameters are `steps`, a `name` for rows and calls, the URL of the mock `service`, and a `prefix` of cache keys.
"""

import hashlib
import json
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlsplit

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib import auth
from django.contrib.auth.models import User
from django.core.cache import caches
from django.core.serializers.json import DjangoJSONEncoder
from django.core.signals import request_finished, request_started
from django.db import connections, transaction
from django.dispatch import receiver
from django.http import Http404, HttpRequest, HttpResponse, JsonResponse, QueryDict, StreamingHttpResponse
from django.http.response import HttpResponseBase
from django.shortcuts import redirect
from django.urls import path
from django.views.decorators.csrf import csrf_exempt

from tests.support.project.compatibility import MiddlewareMixin
from tests.support.project.models import Tag

_variable = Counter[str]()
_unfinished: list[QueryDict] = []


class NamesNode(MiddlewareMixin):
    def process_response(self, request: HttpRequest, response: HttpResponseBase) -> HttpResponseBase:
        response["X-Node"] = str(settings.LITEFS.get("NODE", ""))
        return response


def call_service(url: str, text: str) -> int:
    if url.startswith("/"):  # a FileService
        with open(url, "a+") as calls:
            calls.write(f"{text}\n")
            calls.seek(0)
            return len(calls.readlines())
    with closing(HTTPConnection(urlsplit(url).netloc, timeout=30)) as connection:
        connection.request("POST", "/", text.encode())
        with connection.getresponse() as response:
            return int(response.read())


@receiver(request_started)
def _start(environ: Any = None, scope: Any = None, **arguments: Any) -> None:
    query = QueryDict(environ["QUERY_STRING"] if environ else scope["query_string"])
    if "prefix" in query:
        _unfinished.append(query)
        call_service(str(query["service"]), f"started {query['name']}")


@receiver(request_finished)
def _finish(**arguments: Any) -> None:
    """The signal names no request, so clients wait for this call before they send another one."""
    if _unfinished:
        query = _unfinished.pop()
        if "write_at_finish" in query["steps"]:
            Tag.objects.create(name=f"{query['name']} at finish")
            connections.close_all()
        call_service(str(query["service"]), f"finished {query['name']}")


def _write(request: HttpRequest, label: str = "row") -> str:
    return Tag.objects.create(name=f"{request.GET['name']} {label}").name


def _read(request: HttpRequest) -> object:
    return Tag.objects.count(), str(Tag.objects.order_by("pk").last())


def _delete(request: HttpRequest) -> int:
    return Tag.objects.filter(pk__in=Tag.objects.order_by("pk")[:1]).delete()[0]


def _charge(request: HttpRequest, label: str = "charge") -> int:
    return call_service(request.GET["service"], f"{label} {request.GET['name']}")


def _pay(request: HttpRequest) -> str:
    """Handle any error of the write, as payment packages do."""
    receipt = _charge(request)
    try:
        return _write(request, f"receipt {receipt}")
    except Exception:
        _charge(request, "refund")
        return "error"


def _write_in_query(request: HttpRequest) -> list[str]:
    return [_write(request, "in a query") for _ in Tag.objects.order_by("pk")[:2].iterator(chunk_size=1)]


def _write_in_thread(request: HttpRequest) -> str:
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(_write, request, "in a thread")
        thread.submit(connections.close_all)
    return result.result()


def _hook(request: HttpRequest) -> None:
    with transaction.atomic():
        Tag.objects.exists()
        transaction.on_commit(partial(_charge, request, "hook"))
        transaction.on_commit(partial(_write, request, "in a hook"))


def _roll_back(request: HttpRequest) -> None:
    with suppress(ZeroDivisionError), transaction.atomic():
        _write(request, "rolled back")
        transaction.on_commit(partial(_charge, request, "never"))
        raise ZeroDivisionError


def _count_in_cache(alias: str, request: HttpRequest) -> int:
    key = f"{request.GET['prefix']}-count"
    return 1 if caches[alias].add(key, 1, None) else int(caches[alias].incr(key))


def _read_through_cache(alias: str, request: HttpRequest) -> object:
    return caches[alias].get_or_set(f"{request.GET['prefix']}-rows", Tag.objects.count, None)


def _invalidate(alias: str, request: HttpRequest) -> bool:
    return bool(caches[alias].delete(f"{request.GET['prefix']}-rows"))


def _count_in_variable(request: HttpRequest) -> int:
    _variable[request.GET["prefix"]] += 1
    return _variable[request.GET["prefix"]]


def _count_in_session(request: HttpRequest) -> int:
    request.session["count"] = request.session.get("count", 0) + 1
    return int(request.session["count"])


def _fail(error: type[Exception], request: HttpRequest) -> None:
    raise error


STEPS: dict[str, Callable[[HttpRequest], object]] = {
    "read": _read,
    "write": _write,
    "delete": _delete,
    "charge": _charge,
    "pay": _pay,
    "write_in_query": _write_in_query,
    "write_in_thread": _write_in_thread,
    "write_at_finish": lambda request: None,
    "hook": _hook,
    "roll_back": _roll_back,
    **{f"count_in_{alias}": partial(_count_in_cache, alias) for alias in ("default", "files", "table")},
    **{f"read_through_{alias}": partial(_read_through_cache, alias) for alias in ("default", "files", "table")},
    **{f"invalidate_{alias}": partial(_invalidate, alias) for alias in ("default", "files", "table")},
    "count_in_variable": _count_in_variable,
    "count_in_session": _count_in_session,
    "show_session": lambda request: (request.user.get_username(), request.session.get("count")),
    "log_in": lambda request: auth.login(request, User.objects.get()),
    "log_out": auth.logout,
    "body": lambda request: (request.method, len(request.body), hashlib.sha256(request.body).hexdigest()),
    "missing": partial(_fail, Http404),
    "crash": partial(_fail, RuntimeError),
}


def _run_steps(request: HttpRequest) -> Iterator[object]:
    for step in request.GET["steps"].split(","):
        yield STEPS[step](request)


@csrf_exempt
def plain(request: HttpRequest) -> HttpResponse:
    # For a list, JsonResponse needs an argument that Django 6.2 deprecates.
    content = json.dumps(list(_run_steps(request)), cls=DjangoJSONEncoder)
    return HttpResponse(content, content_type="application/json")


@csrf_exempt
async def in_task(request: HttpRequest) -> JsonResponse:
    return await sync_to_async(plain)(request)


@csrf_exempt
def redirecting(request: HttpRequest) -> HttpResponse:
    response = redirect("/thanks/")
    response.set_cookie("last", hashlib.sha256(plain(request).content).hexdigest())
    return response


@csrf_exempt
def stream(request: HttpRequest) -> StreamingHttpResponse:
    lines = (f"{json.dumps(result)}\n" for result in _run_steps(request))

    async def alines() -> AsyncIterator[str]:
        while line := await sync_to_async(lambda: next(lines, ""))():
            yield line

    return StreamingHttpResponse(alines() if hasattr(request, "scope") else lines)


def empty_local_caches(request: HttpRequest) -> HttpResponse:
    for alias in ("default", "files"):
        caches[alias].clear()
    return HttpResponse()


urlpatterns = [
    path("shop/plain/", plain),
    path("shop/atomic/", transaction.atomic(plain)),
    path("shop/task/", in_task),
    path("shop/redirect/", redirecting),
    path("shop/stream/", stream),
    path("shop/empty/", empty_local_caches),
]
