import os
import tracemalloc
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.core.files.base import ContentFile
from django.test import AsyncClient, Client, override_settings

from litefs_django.files.storage import CHUNK_SIZE, DatabaseStorage

pytestmark = [pytest.mark.django_db, pytest.mark.urls("tests.unit.files.urls")]
CONTENT = os.urandom(2 * CHUNK_SIZE + 1000)
SIZE = len(CONTENT)


@pytest.fixture
def url() -> str:
    storage = DatabaseStorage()
    return storage.url(storage.save("films/a film.bin", ContentFile(CONTENT)))


def test_whole_file(url: str, client: Client) -> None:
    response = client.get(url)
    assert (response.status_code, response.getvalue()) == (200, CONTENT)
    assert response["Content-Length"] == str(SIZE)
    assert response["Content-Type"] == "application/octet-stream"
    assert response["Content-Disposition"] == 'attachment; filename="a film.bin"'
    assert response["Cache-Control"] == "private, no-cache"
    head = client.head(url)
    assert (head["Content-Length"], head.getvalue()) == (str(SIZE), b"")
    assert client.get("/media/other").status_code == 404
    assert client.post(url).status_code == 405


@pytest.mark.parametrize(
    ("value", "start", "stop"),
    [
        ("bytes=0-0", 0, 1),
        ("bytes=10-", 10, SIZE),
        ("bytes=-10", SIZE - 10, SIZE),
        (f"bytes=-{SIZE + 1}", 0, SIZE),
        (f"bytes={CHUNK_SIZE - 1}-{CHUNK_SIZE}", CHUNK_SIZE - 1, CHUNK_SIZE + 1),
        (f"bytes=5-{SIZE + 9}", 5, SIZE),
    ],
)
def test_range(url: str, client: Client, value: str, start: int, stop: int) -> None:
    with override_settings(MIDDLEWARE=["django.middleware.gzip.GZipMiddleware"]):
        response = client.get(url, headers={"Range": value, "Accept-Encoding": "gzip"})
    assert (response.status_code, response.getvalue()) == (206, CONTENT[start:stop])
    assert response["Content-Range"] == f"bytes {start}-{stop - 1}/{SIZE}"
    assert response["Content-Length"] == str(stop - start)


@pytest.mark.parametrize(
    "value", ["bytes=5-4", "bytes=-", "bytes=0-1,5-6", "lines=1-2", "bytes=a-", f"bytes={'9' * 5000}-"]
)
def test_ignored_range(url: str, client: Client, value: str) -> None:
    assert client.get(url, headers={"Range": value}).status_code == 200


@pytest.mark.parametrize("value", [f"bytes={SIZE}-", "bytes=-0"])
def test_range_outside_of_the_file(url: str, client: Client, value: str) -> None:
    response = client.get(url, headers={"Range": value})
    assert (response.status_code, response["Content-Range"]) == (416, f"bytes */{SIZE}")


def test_conditional_requests(url: str, client: Client) -> None:
    etag = client.get(url)["ETag"]
    assert client.get(url, headers={"If-None-Match": etag}).status_code == 304
    assert client.get(url, headers={"If-None-Match": '"other"'}).status_code == 200
    assert client.get(url, headers={"Range": "bytes=0-1", "If-Range": etag}).status_code == 206
    assert client.get(url, headers={"Range": "bytes=0-1", "If-Range": '"other"'}).status_code == 200


def test_replaced_file_has_another_etag(client: Client) -> None:
    storage = DatabaseStorage()
    etags = set()
    for content in (b"old", b"new"):
        etags.add(client.get(storage.url(storage.save("a.png", ContentFile(content))))["ETag"])
        storage.delete("a.png")
    assert len(etags) == 2


@pytest.mark.slow
@pytest.mark.parametrize("headers", [{}, {"Range": "bytes=5-"}])
def test_slow_downloads_need_little_memory(url: str, client: Client, headers: dict[str, str]) -> None:
    responses: list[Any] = [client.get(url, headers=headers) for _ in range(100)]
    tracemalloc.start()
    try:
        lengths = [len(next(response.streaming_content)) for response in responses]
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert used < 100 * CHUNK_SIZE
    start = 5 if headers else 0
    assert responses[0].getvalue() == CONTENT[start + lengths[0] :]
    for response in responses:
        response.close()


def test_private_file(url: str, client: Client) -> None:
    assert client.get(url.replace("media", "private")).status_code == 302


@async_to_sync
async def get_async(url: str, **headers: str) -> tuple[int, bytes]:
    response: Any = await AsyncClient().get(url, headers=headers)
    assert response.is_async
    return response.status_code, b"".join([part async for part in response])


def test_asgi(url: str) -> None:
    assert get_async(url) == (200, CONTENT)
    assert get_async(url, Range=f"bytes=5-{CHUNK_SIZE + 5}") == (206, CONTENT[5 : CHUNK_SIZE + 6])


@pytest.mark.parametrize(
    ("name", "kind"), [("a.avif", "image/avif"), ("a.MP4", "video/mp4"), ("a\\b.mp3", "audio/mpeg")]
)
def test_media_are_shown(name: str, kind: str, client: Client) -> None:
    storage = DatabaseStorage()
    response = client.get(storage.url(storage._save(name, ContentFile(b"a"))))
    assert (response["Content-Type"], response["Content-Disposition"].split(";")[0]) == (kind, "inline")


def test_a_pdf_is_shown_also_in_a_frame_of_the_site(client: Client) -> None:
    storage = DatabaseStorage()
    with override_settings(MIDDLEWARE=["django.middleware.clickjacking.XFrameOptionsMiddleware"]):
        response = client.get(storage.url(storage.save("menu.PDF", ContentFile(b"<script></script>"))))
    assert (response["Content-Type"], response["X-Content-Type-Options"]) == ("application/pdf", "nosniff")
    assert response["Content-Disposition"] == 'inline; filename="menu.PDF"'
    assert response["Content-Security-Policy"] == "default-src 'none'; style-src 'unsafe-inline'"
    assert response["X-Frame-Options"] == "SAMEORIGIN"


def test_urls_of_names_that_the_pattern_does_not_match() -> None:
    assert [DatabaseStorage().url(name) for name in ("", None, "a\nb")] == ["/media/", "/media/", "/media/a%0Ab"]
