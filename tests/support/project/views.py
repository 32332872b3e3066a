"""Views of the test project. Those that write create an author with the given name."""

import asyncio
import hashlib
import itertools
import json
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import IO, Any, cast

from asgiref.sync import iscoroutinefunction, sync_to_async
from django.conf import settings
from django.contrib import messages
from django.core.cache import caches
from django.core.files import File
from django.core.signals import got_request_exception
from django.db import connection, connections, transaction
from django.dispatch import Signal, receiver
from django.http import FileResponse, HttpRequest, HttpResponse, JsonResponse, StreamingHttpResponse
from django.http.response import HttpResponseBase
from django.template import engines
from django.template.response import TemplateResponse
from django.utils.decorators import sync_and_async_middleware
from django.utils.functional import SimpleLazyObject
from django.views import View
from django.views.decorators.csrf import csrf_exempt

from litefs_django import NotPrimaryError
from litefs_django.decorators import handles_not_primary, writes
from litefs_django.files.storage import DatabaseStorage
from tests.support.project.compatibility import MiddlewareMixin
from tests.support.project.models import Author

happened = Signal()


@receiver(got_request_exception)
def say_signal(**kwargs: Any) -> None:
    print(f"signal: {kwargs['sender']}", flush=True)


def node() -> str:
    return str(settings.LITEFS["NODE"])  # earlier releases run this project, too, so use no internal module


def respond(**values: Any) -> JsonResponse:
    """Return JSON with the name of this node and other values."""
    return JsonResponse({"node": node(), **values})


def add(name: str) -> None:
    Author.objects.create(name=name)


def wait(request: HttpRequest, part: str = "") -> None:
    """Print the name, and wait until the file `until` exists."""
    print(f"ran {request.GET['name']}{part}", flush=True)
    while not Path(request.GET["until"] + part).exists():
        time.sleep(0.01)


class WritesAround(MiddlewareMixin):
    """Writes before the view does, or after it."""

    def process_request(self, request: HttpRequest) -> None:
        if "before" in request.GET:
            add(request.GET["before"])

    def process_response(self, request: HttpRequest, response: HttpResponseBase) -> HttpResponseBase:
        if "after" in request.GET:
            print(f"after {request.GET['after']}", flush=True)
            add(request.GET["after"])
        if "kept" in request.GET:
            keep(request.GET["kept"])
        if "cached" in request.GET:
            caches["table"].set("cached", request.GET["cached"])
        return response


@sync_and_async_middleware
def answers_at_once(get_response: Any) -> Callable[[HttpRequest], Any]:
    """Respond to /at-once/ without a view, to measure the cost of LiteFSMiddleware alone."""
    if not iscoroutinefunction(get_response):
        return lambda request: HttpResponse() if request.path == "/at-once/" else get_response(request)

    async def middleware(request: HttpRequest) -> HttpResponseBase:
        return HttpResponse() if request.path == "/at-once/" else await get_response(request)

    return middleware


def ping(request: HttpRequest) -> HttpResponse:
    return HttpResponse("pong")


def authors(request: HttpRequest) -> JsonResponse:
    return respond(names=sorted(Author.objects.values_list("name", flat=True)))


def has(request: HttpRequest) -> JsonResponse:
    authors = Author.objects.using(request.GET.get("using", "default"))
    return respond(has=authors.filter(name=request.GET["name"]).exists())


@csrf_exempt
def who(request: HttpRequest, rest: str = "") -> JsonResponse:
    """Return the request as the view sees it."""
    return respond(
        method=request.method,
        path=request.get_full_path(),
        host=request.META.get("HTTP_HOST"),
        url=request.build_absolute_uri(),
        secure=request.is_secure(),
        client=request.META.get("REMOTE_ADDR"),
        headers=dict(request.headers),
        body=hashlib.sha256(request.body).hexdigest(),
        length=len(request.body),
        ours=[key for key in request.META if "LITEFS" in key],
    )


@csrf_exempt
def post(request: HttpRequest) -> JsonResponse:
    """Create an author from a form."""
    Author.objects.using(request.GET.get("using", "default")).create(name=request.POST["name"])
    return respond(name=request.POST["name"])


@csrf_exempt
def upload(request: HttpRequest) -> JsonResponse:
    """Accept a form with a file."""
    digest, length = hashlib.sha256(), 0
    for chunk in request.FILES["file"].chunks():
        digest.update(chunk)
        length += len(chunk)
    add(request.POST["name"])
    return respond(digest=digest.hexdigest(), length=length)


@csrf_exempt
def store(request: HttpRequest) -> JsonResponse:
    """Store the body as a file."""
    storage, body = DatabaseStorage(), cast(IO[bytes], request)
    return respond(url=storage.url(storage.save("a.bin", File(body))))


def opened(request: HttpRequest, name: str) -> FileResponse:
    return FileResponse(DatabaseStorage().open(name))


@csrf_exempt
def swallow_body(request: HttpRequest) -> JsonResponse:
    """Read the body in chunks, and create an author if the query string has a name."""
    digest, length = hashlib.sha256(), 0
    while chunk := request.read(1 << 16):
        digest.update(chunk)
        length += len(chunk)
    if "name" in request.GET:
        add(request.GET["name"])
    return respond(digest=digest.hexdigest(), length=length)


@csrf_exempt
def wsgi_input(request: HttpRequest) -> JsonResponse:
    """Read the body as a WSGI application inside of a view does."""
    return respond(body=request.META["wsgi.input"].read().decode())


@csrf_exempt
def drain(request: HttpRequest) -> JsonResponse:
    """Read the body without a checksum, for benchmarks."""
    length = 0
    while chunk := request.read(1 << 16):
        length += len(chunk)
    return respond(length=length)


@csrf_exempt
def answer(request: HttpRequest) -> HttpResponse:
    """Return a response with the status and headers that the query string asks for."""
    response = HttpResponse(
        b"" if request.GET.get("empty") else b"the body", status=int(request.GET.get("status", 200))
    )
    response["X-Node"] = node()
    response["Content-Encoding"] = "x-odd"
    for number in range(int(request.GET.get("more", 0))):
        response[f"X-More-{number}"] = str(number)
    for name in ("one", "two"):
        response.set_cookie(name, name, httponly=True, samesite="Lax")
    return response


@csrf_exempt
def sendfile(request: HttpRequest) -> HttpResponse:
    """Leave the body to a web server, as django-sendfile2 does."""
    return HttpResponse(headers={"X-Accel-Redirect": "/protected/book.pdf", "Content-Length": "1000"})


@csrf_exempt
def big(request: HttpRequest) -> HttpResponseBase:
    """Stream a response of `megabytes` MiB."""
    megabytes = int(request.GET["megabytes"])
    chunk = bytes(range(256)) * 4096

    async def chunks() -> AsyncIterator[bytes]:
        for _ in range(megabytes):
            yield chunk

    response = StreamingHttpResponse(chunks() if hasattr(request, "scope") else itertools.repeat(chunk, megabytes))
    if "length" in request.GET:
        response["Content-Length"] = str(megabytes << 20)
    return response


@csrf_exempt
def ranged(request: HttpRequest) -> HttpResponseBase:
    """Return a partial response."""
    first, _, last = request.headers["Range"].removeprefix("bytes=").partition("-")
    part = bytes(range(100))[int(first) : int(last) + 1]
    return HttpResponse(part, status=206, headers={"Content-Range": f"bytes {first}-{last}/100"})


@csrf_exempt
def events(request: HttpRequest) -> HttpResponseBase:
    """Send one event, and more once the author "go NAME" exists. Log when the client disconnects."""
    name = request.GET["name"]

    def go() -> bool:
        return Author.objects.filter(name=f"go {name}").exists()

    if hasattr(request, "scope"):

        async def stream() -> AsyncIterator[bytes]:
            try:
                yield b"data: first\n\n"
                while not await sync_to_async(go)():
                    await asyncio.sleep(0.02)
                yield b"data: second\n\n"
                while "forever" in request.GET:
                    yield b": still there\n\n"
                    await asyncio.sleep(0.02)
            finally:
                print(f"ended {name}", flush=True)

        return StreamingHttpResponse(stream(), content_type="text/event-stream")

    def sync_stream() -> Iterator[bytes]:
        try:
            yield b"data: first\n\n"
            while not go():
                time.sleep(0.02)
            yield b"data: second\n\n"
            while "forever" in request.GET:
                yield b": still there\n\n"
                time.sleep(0.02)
        finally:
            print(f"ended {name}", flush=True)

    return StreamingHttpResponse(sync_stream(), content_type="text/event-stream")


@csrf_exempt
def slow(request: HttpRequest) -> JsonResponse:
    time.sleep(float(request.GET["seconds"]))
    return respond()


# Writes in GET requests.


def plain(name: str) -> None:
    add(name)


def in_atomic(name: str) -> None:
    with transaction.atomic():
        add(name)


def swallowed(name: str) -> None:
    with suppress(Exception), transaction.atomic():
        add(name)


def swallowed_wholly(name: str) -> None:
    with suppress(BaseException):
        add(name)


def turned_into_another(name: str) -> None:
    try:
        add(name)
    except Exception as error:
        raise ValueError("something else") from error


def got_or_created(name: str) -> None:
    Author.objects.get_or_create(name=name)


def saved(name: str) -> None:
    author, _ = Author.objects.update_or_create(name=name, defaults={"name": name})
    author.save()


def in_bulk(name: str) -> None:
    Author.objects.bulk_create([Author(name=name)])


def by_cursor(name: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO cluster_author (name) VALUES (%s)", [name])


def by_many(name: str) -> None:
    with connection.cursor() as cursor:
        cursor.executemany("INSERT INTO cluster_author (name) VALUES (%s)", [[name]])


def by_raw_connection(name: str) -> None:
    connection.ensure_connection()
    connection.connection.execute("INSERT INTO cluster_author (name) VALUES (?)", [name])


def by_robust_signal(name: str) -> None:
    def adds(**kwargs: Any) -> None:
        add(name)

    happened.connect(adds)
    try:
        happened.send_robust(None)
    finally:
        happened.disconnect(adds)


def on_commit(name: str) -> None:
    """Register a hook in a transaction that only reads, then write."""
    with transaction.atomic():
        transaction.on_commit(lambda: print(f"hook {name}", flush=True))
        list(Author.objects.all()[:1])
    transaction.on_commit(lambda: print(f"hook {name}", flush=True))
    add(name)


def hook_first(name: str) -> None:
    """Register a hook before there is a connection."""
    connection.close()
    transaction.on_commit(lambda: print(f"hook {name}", flush=True))
    add(name)


def by_hook(name: str) -> None:
    """Write in a hook of a transaction that only reads."""
    with transaction.atomic():
        transaction.on_commit(partial(add, name))
        list(Author.objects.all()[:1])


def by_lazy_object(name: str) -> None:
    str(SimpleLazyObject(lambda: Author.objects.create(name=name)))


def by_template(name: str) -> None:
    template = engines["django"].from_string("{% if write %}{{ write }}{% endif %}")
    template.render({"write": SimpleLazyObject(lambda: Author.objects.create(name=name))})


HOW: dict[str, Callable[[str], None]] = {
    function.__name__: function
    for function in (
        plain,
        in_atomic,
        swallowed,
        swallowed_wholly,
        turned_into_another,
        got_or_created,
        saved,
        in_bulk,
        by_cursor,
        by_many,
        by_raw_connection,
        by_robust_signal,
        on_commit,
        hook_first,
        by_hook,
        by_lazy_object,
        by_template,
    )
}


async def by_gather(name: str) -> None:
    await asyncio.gather(asyncio.sleep(0), Author.objects.acreate(name=name))


async def by_gather_of_results(name: str) -> None:
    await asyncio.gather(Author.objects.acreate(name=name), return_exceptions=True)


async def by_task_group(name: str) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.sleep(0))
        group.create_task(Author.objects.acreate(name=name))


async def by_sync_to_async(name: str) -> None:
    await sync_to_async(add)(name)


async def by_any_thread(name: str) -> None:
    await sync_to_async(add, thread_sensitive=False)(name)


async def by_to_thread(name: str) -> None:
    await asyncio.to_thread(add, name)


async def by_async_orm(name: str) -> None:
    await Author.objects.acreate(name=name)


ASYNC_HOW: dict[str, Callable[[str], Any]] = {
    function.__name__: function
    for function in (
        by_gather,
        by_gather_of_results,
        by_task_group,
        by_sync_to_async,
        by_any_thread,
        by_to_thread,
        by_async_orm,
    )
}


def write(request: HttpRequest, how: str) -> JsonResponse:
    HOW[how](request.GET["name"])
    return respond()


async def awrite(request: HttpRequest, how: str) -> JsonResponse:
    await ASYNC_HOW[how](request.GET["name"])
    return respond()


def template_response(request: HttpRequest) -> TemplateResponse:
    """Write while the template is rendered, after the view."""
    lazy = SimpleLazyObject(partial(Author.objects.create, name=request.GET["name"]))
    return TemplateResponse(request, engines["django"].from_string("{{ write }}"), {"write": lazy})


def session(request: HttpRequest) -> JsonResponse:
    request.session["count"] = request.session.get("count", 0) + 1
    return respond(count=request.session["count"])


def mail(request: HttpRequest) -> JsonResponse:
    """Have a side effect, then write if the query string has a name."""
    print(f"mail to {request.GET['to']}", flush=True)
    if "name" in request.GET:
        add(request.GET["name"])
    return respond()


def begun(request: HttpRequest, how: str) -> JsonResponse:
    """Read, wait for a file, then write."""
    name = request.GET["name"]

    def read() -> None:
        list(Author.objects.all()[:1])
        wait(request)

    if how == "hook":
        with transaction.atomic():
            transaction.on_commit(partial(add, name))
            read()
    elif how == "atomic":
        with transaction.atomic():
            read()
            add(name)
    elif how == "unknown":
        request.session["count"] = 1
        confirm = connection.connection.transaction.confirmation.confirm

        def wait_first(*args: Any, **kwargs: Any) -> None:
            wait(request)
            confirm(*args, **kwargs)

        # The connection is closed with the request.
        connection.connection.transaction.confirmation.confirm = wait_first
        request.session.save()
    elif how == "session":
        request.session["count"] = 1
        read()
        request.session.save()
        add(name)
    else:
        read()
        add(name)
    return respond()


@csrf_exempt
def delayed(request: HttpRequest, how: str) -> JsonResponse:
    """Write or read, then wait for a file. With "transaction", the read stays open meanwhile."""
    if how == "write":
        add(request.GET["name"])
    with transaction.atomic():
        list(Author.objects.all()[:1])
        if how == "transaction":
            wait(request)
    wait(request)
    return respond()


def counts(request: HttpRequest) -> JsonResponse:
    """Count authors before and after waiting for a file, outside and inside atomic()."""

    def count() -> list[int]:
        return [Author.objects.using(alias).count() for alias in connections]

    def count_twice(part: str) -> list[list[int]]:
        before = count()
        wait(request, f"-{part}")
        return [before, count()]

    outside = count_twice("outside")
    with transaction.atomic(), transaction.atomic("second"):
        inside = count_twice("inside")
    lazily = Author.objects.iterator(chunk_size=1)
    first = next(lazily)
    return respond(outside=outside, inside=inside, lazily=[str(first), *map(str, lazily)])


def message(request: HttpRequest) -> JsonResponse:
    if "text" in request.GET:
        messages.info(request, request.GET["text"])
        return respond()
    return respond(messages=[str(each) for each in messages.get_messages(request)])


def bare_thread(request: HttpRequest) -> JsonResponse:
    """Write in a new thread, which has no request state."""
    found = []

    def run() -> None:
        try:
            add(request.GET["name"])
        except BaseException as error:
            found.append(type(error).__name__)
        finally:
            connection.close()

    thread = threading.Thread(target=run)
    thread.start()
    thread.join()
    return respond(found=found)


@handles_not_primary
def handled(request: HttpRequest) -> JsonResponse:
    try:
        add(request.GET["name"])
    except NotPrimaryError as error:
        return respond(primary=error.primary and error.primary.name)
    return respond(primary=None)


@handles_not_primary
async def ahandled(request: HttpRequest) -> JsonResponse:
    try:
        await Author.objects.acreate(name=request.GET["name"])
    except NotPrimaryError as error:
        return respond(primary=error.primary and error.primary.name)
    return respond(primary=None)


@handles_not_primary
class Handled(View):
    def get(self, request: HttpRequest) -> JsonResponse:
        response: JsonResponse = handled.__wrapped__(request)
        return response


@handles_not_primary
class AsyncHandled(View):
    async def get(self, request: HttpRequest) -> JsonResponse:
        response: JsonResponse = await ahandled.__wrapped__(request)
        return response


def told(request: HttpRequest, **kwargs: Any) -> JsonResponse:
    """Print the name, which shows on which nodes the view ran, and how often."""
    print(f"ran {request.GET['name']}", flush=True)
    if "write" in request.GET:
        add(request.GET["name"])
    return respond()


marked = writes(told)


@writes
async def amarked(request: HttpRequest) -> JsonResponse:
    return await sync_to_async(told)(request)


@writes
class Marked(View):
    def get(self, request: HttpRequest) -> JsonResponse:
        return told(request)


def file(request: HttpRequest) -> FileResponse:
    """Return a streaming response after a failed write whose exception was suppressed."""
    swallowed_wholly(request.GET["name"])
    return FileResponse(open(__file__, "rb"))


@csrf_exempt
def twice(request: HttpRequest) -> HttpResponse:
    """Commit, wait for a file, and commit again."""
    add(request.GET["name"])
    wait(request)
    add(f"{request.GET['name']} again")
    return respond()


def keep(name: str) -> None:
    """Write to a database that is not on LiteFS."""
    with connections["other"].cursor() as cursor:
        cursor.execute("CREATE TABLE IF NOT EXISTS kept (name text)")
        cursor.execute("INSERT INTO kept VALUES (%s)", [name])


def both(request: HttpRequest) -> JsonResponse:
    """Use a database that is not on LiteFS, then write."""
    if "read" in request.GET:
        with connections["other"].cursor() as cursor:
            cursor.execute("SELECT 1")
        add(request.GET["name"])
    elif "atomic" in request.GET:
        with transaction.atomic(using="other"):
            keep(request.GET["name"])
            add(request.GET["name"])
    else:
        keep(request.GET["name"])
        add(request.GET["name"])
    return respond()


def late(request: HttpRequest) -> StreamingHttpResponse:
    """Write while the response is being sent."""

    def stream() -> Iterator[bytes]:
        yield b"begun "
        try:
            add(request.GET["name"])
        except NotPrimaryError:
            yield b"NotPrimaryError"

    return StreamingHttpResponse(stream())


def broken(request: HttpRequest) -> HttpResponse:
    raise RuntimeError("a mistake in a view")


@csrf_exempt
def failing(request: HttpRequest) -> JsonResponse:
    add(request.POST["name"])
    raise RuntimeError(json.dumps("after the write"))


@csrf_exempt
def report(request: HttpRequest) -> HttpResponseBase:
    """Read until the file `until` exists. With `stream`, do that while the response is sent."""

    def lines() -> Iterator[str]:
        print(f"ran {request.GET['name']}", flush=True)
        with connection.cursor() as cursor:
            # With a plain join, SQLite 3.40 would first compute all of the endless rows.
            cursor.execute(
                "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT 1 FROM n) SELECT i FROM n CROSS JOIN sqlite_master"
            )
            while cursor.fetchone() and not Path(request.GET["until"]).exists():
                time.sleep(0.01)
        yield node()

    return StreamingHttpResponse(lines()) if "stream" in request.GET else HttpResponse(list(lines()))


def raw_write(request: HttpRequest) -> JsonResponse:
    connection.ensure_connection()
    connection.connection.execute("INSERT INTO cluster_author (name) VALUES ('raw')")
    return respond()
