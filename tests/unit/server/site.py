"""Settings and URLs of a site without LiteFS. Views that wait go on when the file `gate` in SITE_PATH exists."""

import asyncio
import ctypes
import gc
import hashlib
import os
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

from asgiref.sync import sync_to_async
from django.http import FileResponse, HttpRequest, HttpResponse, StreamingHttpResponse
from django.urls import path
from prometheus_client import generate_latest

from litefs_django.decorators import reads
from litefs_django.server.ticket import Ticket

HERE = Path(os.environ.get("SITE_PATH", ""))
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "key", ["*"], __name__
INSTALLED_APPS = ["litefs_django"]
FILE_UPLOAD_MAX_MEMORY_SIZE, FILE_UPLOAD_TEMP_DIR = 1 << 20, HERE
LITEFS = {"RUN_PATH": HERE / "run", "MAX_UPLOAD_SIZE": 4 << 20}
PIECE = bytes(range(251)) * 200


def note(event: str) -> None:
    with (HERE / "events").open("a") as file:
        file.write(f"{event}\n")


def page(request: HttpRequest) -> HttpResponse:
    thread = threading.current_thread()
    return HttpResponse(f"{os.getpid()} {thread.ident} {thread.daemon}")


def wait_for_gate(request: HttpRequest, name: str) -> HttpResponse:
    note(f"began {name}")
    while not (HERE / "gate").exists():
        time.sleep(0.02)
    return HttpResponse(request.headers.get("Litefs-Waited", ""))


async def poll(request: HttpRequest) -> HttpResponse:
    note("began poll")
    while not (HERE / "gate").exists():
        await asyncio.sleep(0.05)
    return HttpResponse()


async def slow_turns(request: HttpRequest) -> HttpResponse:
    """Make each turn of the event loop slow, as many threads that compute do."""
    for _ in range(12):
        time.sleep(0.5)
        await asyncio.sleep(0)
    return HttpResponse()


def freeze(request: HttpRequest) -> HttpResponse:
    """Keep the GIL, as a faulty extension does."""
    ctypes.PyDLL(None).system(b'echo began freeze >> "$SITE_PATH/events"; sleep 600')
    return HttpResponse()


def crash(request: HttpRequest) -> HttpResponse:
    note("began crash")
    os._exit(1)


def port(request: HttpRequest) -> HttpResponse:
    note("began port")
    return HttpResponse(request.META["REMOTE_PORT"])


def compute(request: HttpRequest) -> HttpResponse:
    note("began compute")
    while True:
        pass


def background(request: HttpRequest) -> HttpResponse:
    threading.Thread(target=compute, args=[request], daemon=True).start()
    return HttpResponse()


def clock(request: HttpRequest) -> HttpResponse:
    """Return True if the request's ticket has the clock of this thread."""
    own = time.pthread_getcpuclockid(threading.get_ident())
    tickets = [it for it in gc.get_objects() if type(it) is Ticket and it.path == "GET /clock/"]
    return HttpResponse(str([it._clock for it in tickets] == [own]))


def closing(request: HttpRequest, pieces: int) -> HttpResponse:
    class Response(HttpResponse):
        def close(self) -> None:
            wait_for_gate(request, "closing")
            note("ended closing")
            raise LookupError("after the response")

    return Response(PIECE * pieces)


def afterwards(request: HttpRequest) -> HttpResponse:
    response = HttpResponse(PIECE, headers={"Content-Length": len(PIECE)})
    response._resource_closers.append(lambda: wait_for_gate(request, "afterwards"))
    return response


def digest(request: HttpRequest) -> HttpResponse:
    note("began digest")
    return HttpResponse(
        hashlib.sha256(request.read()).hexdigest(), headers={"Start": request.headers.get("X-Request-Start", "")}
    )


def large(request: HttpRequest, pieces: int) -> HttpResponse:
    response = HttpResponse(PIECE * pieces)
    response._resource_closers.append(lambda: note("ended large"))
    return response


def stream(request: HttpRequest, pieces: int) -> StreamingHttpResponse:
    def content() -> Iterator[bytes]:
        try:
            for _ in range(pieces):
                yield PIECE
            if "gate" in request.GET:
                while not (HERE / "gate").exists():
                    time.sleep(0.02)
                yield b"end"
            if "fail" in request.GET:
                raise LookupError("in the stream")
        finally:
            note("ended stream")

    async def in_threads() -> AsyncIterator[bytes]:
        each = content()
        while data := await sync_to_async(lambda: next(each, b""))():
            yield data

    return StreamingHttpResponse(in_threads() if hasattr(request, "scope") else content())


def events(request: HttpRequest) -> StreamingHttpResponse:
    response = stream(request, 1)
    response["Content-Type"] = "text/event-stream"
    return response


def ranges(request: HttpRequest) -> FileResponse:
    """Send the end of the file for "Range: bytes=START-", with the headers that `litefs_django.files` sets."""
    file = (HERE / "file").open("rb")
    start, size = int(request.headers["Range"][6:-1]), os.fstat(file.fileno()).st_size
    file.seek(start)
    headers = {"Accept-Ranges": "bytes", "Content-Range": f"bytes {start}-{size - 1}/{size}"}
    return FileResponse(file, status=206, headers=headers)


urlpatterns = [
    path("", page),
    path("litefs/liveness", page),
    path("litefs/metrics", wait_for_gate, {"name": "metrics"}),
    path("litefs/primary", wait_for_gate, {"name": "primary"}),
    path("counters/", lambda request: HttpResponse(generate_latest())),
    path("interval/", lambda request: HttpResponse(sys.getswitchinterval())),
    path("events/", events),
    path("ranges/", ranges),
    path("wait/<name>/", wait_for_gate),
    path("other/<name>/", wait_for_gate),
    path("poll/", poll),
    path("turns/", slow_turns),
    path("freeze/", freeze),
    path("crash/", crash),
    path("port/", port),
    path("nothing/", lambda request: HttpResponse("a forbidden body", status=204)),
    path("compute/", compute),
    path("background/", background),
    path("closing/<int:pieces>/", closing),
    path("afterwards/", afterwards),
    path("clock/", clock),
    path("digest/", digest),
    path("search/", reads(lambda request: digest(request))),
    path("large/<int:pieces>/", large),
    path("stream/<int:pieces>/", stream),
    path("file/", lambda request: FileResponse((HERE / "file").open("rb"))),
]
