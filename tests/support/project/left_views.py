"""Views that save the row `name` after `seconds`, each in another way. They also work without litefs_django."""

import asyncio
import ctypes
import threading
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from django.core.handlers.asgi import ASGIRequest
from django.db import connection
from django.http import HttpRequest, HttpResponse, StreamingHttpResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt

from tests.support.project.models import Tag

_pool = ThreadPoolExecutor(16)


def _save(request: HttpRequest, *, waits: bool = True) -> None:
    time.sleep(float(request.GET["seconds"]) if waits else 0)
    Tag.objects.create(name=request.GET["name"])
    connection.close()


def view(request: HttpRequest) -> HttpResponse:
    _save(request)
    return HttpResponse("done")


def thread(request: HttpRequest) -> HttpResponse:
    threading.Thread(target=_save, args=[request]).start()
    return HttpResponse("done")


def timer(request: HttpRequest) -> HttpResponse:
    threading.Timer(float(request.GET["seconds"]), partial(_save, request, waits=False)).start()
    return HttpResponse("done")


def pool(request: HttpRequest) -> HttpResponse:
    _pool.submit(_save, request)
    return HttpResponse("done")


def stream(request: HttpRequest) -> StreamingHttpResponse:
    def parts() -> Iterator[bytes]:
        yield b"do"
        _save(request)
        yield b"ne"

    async def async_parts() -> AsyncIterator[bytes]:
        yield b"do"
        await asyncio.sleep(float(request.GET["seconds"]))
        await Tag.objects.acreate(name=request.GET["name"])
        yield b"ne"

    return StreamingHttpResponse(async_parts() if isinstance(request, ASGIRequest) else parts())


@csrf_exempt
def block(request: HttpRequest) -> HttpResponse:
    """Keep the GIL, as one long call into C does."""
    library = ctypes.PyDLL(None)
    library.write(1, b"blocks\n", 7)
    library.sleep(int(request.GET["seconds"]))
    _save(request, waits=False)
    return HttpResponse("done")


WAYS = {each.__name__: each for each in (view, thread, timer, pool, stream)}

urlpatterns = [path(f"left/{name}/", csrf_exempt(each)) for name, each in WAYS.items()]
urlpatterns += [path("left/block/", block)]
