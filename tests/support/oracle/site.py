"""Settings, URLs and applications of a site without LiteFS. The query says what a request costs."""

import asyncio
import hashlib
import os
import socket
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

from django.core.asgi import get_asgi_application
from django.core.handlers.asgi import ASGIRequest
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse, StreamingHttpResponse
from django.urls import path
from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection, BytesMessage, CloseConnection

SECRET_KEY = "key"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = __name__
INSTALLED_APPS = ["litefs_django"]
LITEFS = {"RUN_PATH": os.environ.get("SITE_PATH")}

VIEWS = 8
MB = 1 << 20
PIECES = 10

_thread = threading.local()


def _repeat(step: Callable[[], object], cpu_seconds: float) -> None:
    end = time.thread_time() + cpu_seconds
    while time.thread_time() < end:
        step()


def compute(seconds: float) -> None:
    _repeat(lambda: sum(range(2000)), seconds)


def compute_for(seconds: float) -> None:
    """Compute until this time has passed, so that a busy machine takes no longer."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        compute(0.001)


def resize(seconds: float) -> None:
    """Hold memory and compute outside the GIL, as Pillow does."""
    picture = memoryview(b"x" * (16 * MB))
    _repeat(lambda: hashlib.sha512(picture[: 4 * MB]), seconds)


def allocate(times: float) -> None:
    """Create large temporary objects, as numpy does."""
    for _ in range(int(times)):
        bytearray(4 * MB).copy()


def connect(seconds: float) -> None:
    """Build a client once in each thread, as django-storages does for S3."""
    if not hasattr(_thread, "client"):
        compute(seconds)
        _thread.client = b"x" * (4 * MB)


COSTS: dict[str, Callable[[float], None]] = {
    "allocate": allocate,
    "compute": compute,
    "compute_for": compute_for,
    "connect": connect,
    "resize": resize,
    "wait": time.sleep,
}


def new_view() -> Callable[..., HttpResponse]:
    def view(request: HttpRequest, page: int) -> HttpResponse:
        for name, amount in request.GET.lists():
            COSTS[name](float(amount[0]))
        return HttpResponse(f"{page} {hashlib.sha256(request.body).hexdigest()}")

    return view


def stream(request: HttpRequest) -> StreamingHttpResponse:
    pause = float(request.GET["seconds"]) / PIECES
    size = int(request.GET["size"])

    def pieces() -> Iterator[bytes]:
        for number in range(PIECES):
            yield bytes([number]) * size
            time.sleep(pause)

    async def async_pieces() -> AsyncIterator[bytes]:
        for number in range(PIECES):
            yield bytes([number]) * size
            await asyncio.sleep(pause)

    return StreamingHttpResponse(async_pieces() if isinstance(request, ASGIRequest) else pieces())


def _echo(environ: dict[str, Any]) -> None:
    """Take over gunicorn's socket, and return each message of a WebSocket."""
    connection: socket.socket = environ["gunicorn.socket"]
    headers = [
        (name.removeprefix("HTTP_").replace("_", "-").encode(), value.encode())
        for name, value in environ.items()
        if name.startswith("HTTP_")
    ]
    protocol = WSConnection(ConnectionType.SERVER)
    protocol.initiate_upgrade_connection(headers, environ["PATH_INFO"])
    connection.sendall(protocol.send(AcceptConnection()))
    while data := connection.recv(4096):
        protocol.receive_data(data)
        for event in protocol.events():
            if isinstance(event, BytesMessage):
                connection.sendall(protocol.send(event))
            elif isinstance(event, CloseConnection):
                connection.sendall(protocol.send(event.response()))
                return


def wsgi() -> Callable[..., Any]:
    django = get_wsgi_application()

    def application(environ: Any, start_response: Any) -> Any:
        if "HTTP_UPGRADE" not in environ:
            return django(environ, start_response)
        _echo(environ)
        raise StopIteration  # gunicorn then closes the connection without a response

    return application


def asgi() -> Callable[..., Any]:
    return with_echo(get_asgi_application())


def with_echo(django: Callable[..., Any]) -> Callable[..., Any]:
    """Return an ASGI application that also returns each message of a WebSocket."""

    async def application(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "websocket":
            await django(scope, receive, send)
            return
        await receive()
        await send({"type": "websocket.accept"})
        while (message := await receive())["type"] == "websocket.receive":
            await send({"type": "websocket.send", "bytes": message["bytes"]})

    return application


urlpatterns = [
    path("pid/", lambda request: HttpResponse(os.getpid())),
    path("stream/", stream),
    *(path(f"view{number}/<int:page>/", new_view()) for number in range(VIEWS)),
]
