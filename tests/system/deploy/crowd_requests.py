"""The pages that a crowd visits, and its requests in HTTP/1.1."""

import asyncio
import re
from contextlib import suppress
from dataclasses import dataclass, field

from tests.system.deploy.project import DOMAIN, Project

WAITS = "/crowd/waits/"  # for 1 s, or ?seconds=
STORE = "/crowd/store/"  # a POST creates the file for the downloads
FILL = "/crowd/fill/"  # a POST creates the rows for /crowd/reads/
FILE_SIZE = 8_000_000  # bytes of a slow download; more than the buffers on its way
UPLOAD_SIZE = 6_000_000  # bytes; the first half arrives at once, so 200 of them do not fit in memory

SLOTS = {"wsgi": 16, "asgi": 192}  # requests of one path that a worker runs at once

_STEP = 16_000  # bytes per second of a slow transfer
_DOWNLOADS = (("/crowd/served/", ""), ("/crowd/served/", "Range: bytes=0-\r\n"), ("/crowd/opened/", ""))
_PAGES = f"""
import collections, itertools, os, time
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.http import FileResponse, HttpResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from guestbook.models import Entry

@csrf_exempt
def waits(request):
    time.sleep(int(request.GET.get("seconds", 1)))
    if request.method == "POST":
        Entry.objects.create(text=request.POST["text"])
    return HttpResponse(os.environ["NODE"])

def computes(request):
    end = time.thread_time() + 0.05
    while time.thread_time() < end:
        sum(range(5000))
    return HttpResponse(os.environ["NODE"])

@csrf_exempt
def blocks(request):
    # One call into C, as for a regular expression, which keeps the GIL.
    end = time.monotonic() + float(request.GET["seconds"])
    collections.deque(itertools.takewhile(end.__gt__, iter(time.monotonic, None)), maxlen=0)
    Entry.objects.create(text=request.POST["text"])
    return HttpResponse(os.environ["NODE"])

def reads(request):
    return HttpResponse(", ".join(entry.text for entry in Entry.objects.order_by("-pk")[:20]))

@csrf_exempt
def fill(request):
    Entry.objects.bulk_create(Entry(text=f"row {{index}}") for index in range(20))
    return HttpResponse()

@csrf_exempt
def upload(request):
    return HttpResponse(str(sum(map(len, iter(lambda: request.read(1 << 16), b"")))))

@csrf_exempt
def store(request):
    if not default_storage.exists("large"):
        default_storage.save("large", ContentFile(bytes({FILE_SIZE})))
    return HttpResponse()

def served(request):
    from litefs_django.files.views import serve
    return serve(request, "large")

def opened(request):
    return FileResponse(default_storage.open("large"))

views = (waits, computes, blocks, reads, fill, upload, store, served, opened)
urlpatterns = [path(f"crowd/{{view.__name__}}/", view) for view in views]
"""


def add_pages(project: Project) -> None:
    """Add the pages that the crowd visits."""
    project.write("mysite/crowd.py", _PAGES)
    project.append("mysite/urls.py", "from mysite import crowd\nurlpatterns += crowd.urlpatterns")


@dataclass
class Transfers:
    """Counts of slow uploads and downloads. `failures` describes those that did not end as they should."""

    under_way: int = 0
    completed: int = 0
    failures: list[str] = field(default_factory=list)
    # The beginning of a transfer is fast, and many at once would be a crowd.
    turns: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(4), repr=False)

    def begin(self) -> None:
        self.under_way += 1
        self.turns.release()


async def upload(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, index: int, ending: asyncio.Event, transfers: Transfers
) -> None:
    async def send(size: int) -> int:
        for start in range(0, size, 1 << 18):
            writer.write(bytes(min(1 << 18, size - start)))
            await writer.drain()
        return size

    writer.write(request_head("/crowd/upload/", UPLOAD_SIZE))
    sent = await send(UPLOAD_SIZE // 2)
    transfers.begin()
    while not await is_set_within(ending, 1):
        sent += await send(min(_STEP, UPLOAD_SIZE - sent))
    await send(UPLOAD_SIZE - sent)
    _, head = await read_head(reader)
    assert await read_body(reader, head) == b"%d" % UPLOAD_SIZE, head


async def download(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, index: int, ending: asyncio.Event, transfers: Transfers
) -> None:
    path, header = _DOWNLOADS[index % len(_DOWNLOADS)]
    writer.write(request_head(path, 0, header))
    status, head = await read_head(reader)
    assert status == (206 if header else 200), head
    missing = FILE_SIZE - len(await reader.readexactly(_STEP))
    transfers.begin()
    while not await is_set_within(ending, 1):
        missing -= len(await reader.readexactly(min(_STEP, missing)))
    assert await reader.readexactly(missing) == bytes(missing)


async def is_set_within(event: asyncio.Event, seconds: float) -> bool:
    if seconds > 0:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await event.wait()
    return event.is_set()


def request_head(path: str, length: int, headers: str = "") -> bytes:
    method = "POST" if length else "GET"
    return f"{method} {path} HTTP/1.1\r\nHost: {DOMAIN}\r\nContent-Length: {length}\r\n{headers}\r\n".encode()


async def read_head(reader: asyncio.StreamReader) -> tuple[int, str]:
    """Return the status, and the head in lower case."""
    head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
    return int(head.split()[1]), head


async def read_body(reader: asyncio.StreamReader, head: str) -> bytes:
    if length := re.search(r"\ncontent-length: (\d+)", head):
        return await reader.readexactly(int(length[1]))
    body = b""
    while size := int(await reader.readuntil(b"\r\n"), 16):
        body += (await reader.readexactly(size + 2))[:-2]
    await reader.readexactly(2)
    return body
