from typing import Any

import pytest
from django.http import HttpResponse
from django.test import RequestFactory

from litefs_django.forwarding.wire import sendfile
from litefs_django.forwarding.wire.transport import PrimaryResponse
from tests.unit.forwarding.nodes import Site

HEADERS = {"X-Sendfile": "/srv/book.pdf", "Content-Length": "1000"}


@pytest.mark.parametrize("content", [b"", b"a placeholder"])
@pytest.mark.parametrize(("length_after_proxy", "length"), [(None, "1000"), ("500", "500")], ids=["as is", "a range"])
def test_the_length_between_the_nodes(content: bytes, length_after_proxy: str | None, length: str) -> None:
    response = HttpResponse(content, headers=HEADERS)
    sendfile.send_real_length(response)
    assert response["Content-Length"] == str(len(content))
    if length_after_proxy:
        response["Content-Length"] = length_after_proxy
    received = PrimaryResponse(iter([content]), 200, "OK", list(response.items()))
    assert dict(received.items()) == {**HEADERS, "Content-Length": length, "Content-Type": response["Content-Type"]}


@pytest.mark.parametrize(
    ("is_deployed", "headers", "cause"),
    [
        (True, {"X-Forwarded-For": "203.0.113.9"}, "the web server of a deployed site ignores that header"),
        (False, {}, "the request has no header of a web server"),
        (False, {"X-Forwarded-For": "203.0.113.9"}, None),
    ],
)
def test_the_log_names_the_fix(
    site: Site,
    settings: Any,
    caplog: pytest.LogCaptureFixture,
    is_deployed: bool,
    headers: dict[str, str],
    cause: str | None,
) -> None:
    if is_deployed:
        settings.LITEFS_DEPLOY = {"MACHINES": {}}
    request = RequestFactory().get("/", headers=headers)
    sendfile.warn_if_ignored(request, HttpResponse())
    assert not caplog.messages
    sendfile.warn_if_ignored(request, HttpResponse(headers=HEADERS))
    if cause is None:
        assert not caplog.messages
    else:
        assert f"X-Sendfile, but {cause}" in caplog.text
        assert "Return a FileResponse." in caplog.text
