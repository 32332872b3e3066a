import gzip

import pytest
from django.http import HttpResponse, StreamingHttpResponse
from django.http.response import HttpResponseBase
from django.test import RequestFactory

from litefs_django.middleware import CompressionMiddleware

PAGE = b"Some words. " * 100


def passed_through(response: HttpResponseBase, headers: dict[str, str] | None = None) -> HttpResponseBase:
    request = RequestFactory().get("/", headers={"Accept-Encoding": "gzip"} | (headers or {}))
    result = CompressionMiddleware(lambda request: response)(request)
    assert isinstance(result, HttpResponseBase)
    return result


@pytest.mark.parametrize("credentials", ["Cookie", "Authorization", None])
@pytest.mark.parametrize("site", ["same-origin", "none", "same-site", "cross-site", None])
def test_other_sites_cannot_have_secrets_compressed(credentials: str | None, site: str | None) -> None:
    headers = ({credentials: "secret"} if credentials else {}) | ({"Sec-Fetch-Site": site} if site else {})
    response = HttpResponse(PAGE)
    passed_through(response, headers)
    if credentials and site not in ("same-origin", "none"):
        assert (response.get("Content-Encoding"), response.content) == (None, PAGE)
    else:
        assert (response["Content-Encoding"], gzip.decompress(response.content)) == ("gzip", PAGE)


def test_length_is_random() -> None:
    assert len({passed_through(HttpResponse(PAGE))["Content-Length"] for _ in range(20)}) > 1


def test_streams_and_ranges_stay_as_they_are() -> None:
    stream = StreamingHttpResponse(iter([b"data: 1\n\n", PAGE]), content_type="text/event-stream")
    part = HttpResponse(PAGE, status=206, headers={"Content-Range": "bytes 0-1199/5000"})
    assert [passed_through(each).get("Content-Encoding") for each in (stream, part)] == [None, None]
    assert (next(iter(stream)), part.content) == (b"data: 1\n\n", PAGE)
