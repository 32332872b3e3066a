import io
from functools import cached_property
from typing import Any

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.handlers.asgi import ASGIRequest
from django.core.handlers.wsgi import WSGIRequest
from django.http import HttpRequest
from django.http.request import HttpHeaders
from django.test import AsyncRequestFactory, override_settings
from django.urls import get_script_prefix, set_script_prefix

from litefs_django.forwarding.original_request import Note, keep_original
from litefs_django.forwarding.wire.envelope import seal, unseal
from litefs_django.forwarding.wire.signing import HOP, Hop, Signer

KINDS = ["wsgi", "asgi"]
SIGNER = Signer(["a secret of the cluster that is long enough"])


def create(kind: str, headers: list[tuple[str, str]], path: str = "/", prefix: str = "", **more: Any) -> HttpRequest:
    """Return a GET request as the server of a node describes it."""
    if kind == "asgi":
        pairs = [(name.lower().encode(), value.encode("latin-1")) for name, value in headers]
        scope = {"method": "GET", "path": prefix + path, "query_string": b"q=1", "headers": pairs, "root_path": prefix}
        return ASGIRequest({**scope, "server": ("10.0.0.1", 8000), **more}, io.BytesIO())
    environ = {"REQUEST_METHOD": "GET", "SERVER_NAME": "10.0.0.1", "SERVER_PORT": "8000", "wsgi.input": io.BytesIO()}
    environ |= {"PATH_INFO": path.encode().decode("latin-1"), "SCRIPT_NAME": prefix, "QUERY_STRING": "q=1"}
    for name, value in headers:
        key = "HTTP_" + name.upper().replace("-", "_")
        environ[key] = f"{environ[key]},{value}" if key in environ else value
    return WSGIRequest({**environ, **more})


def forward(request: HttpRequest, kind: str, path: str, *added: tuple[str, str], **more: Any) -> HttpRequest:
    """Return the request as the primary sees it, whose server shows this path."""
    sender = keep_original(request)
    parts = sender.signed_parts(sender.notes)
    hop = Hop(source="a", target="b", scheme="https", client="203.0.113.7", digest="", issued=0, until=0)
    signature = SIGNER.sign(hop, parts)
    headers = [*parts.headers, (HOP, signature), *seal(SIGNER, signature, parts), *added]
    received = create(kind, headers, path, **more)
    assert HOP in received.headers  # the request caches them, as after an earlier middleware
    receiver = keep_original(received)
    assert receiver.hop is not None
    assert receiver.envelope is not None
    parts = unseal(SIGNER, receiver.hop, receiver.envelope, receiver.received_parts())
    receiver.restore(SIGNER.verify(receiver.hop, parts), parts)
    assert seen(receiver.copy()) == seen(received)
    return received


def seen(request: HttpRequest) -> dict[str, Any]:
    names = ("PATH_INFO", "QUERY_STRING", "REMOTE_ADDR", "REMOTE_USER", "SCRIPT_NAME", "SERVER_NAME", "SERVER_PORT")
    values = {name: request.META.get(name) for name in names}
    return {**values, "headers": dict(request.headers), "path": request.path, "path_info": request.path_info}


@pytest.mark.parametrize("kind", KINDS)
def test_copy_lacks_our_headers(kind: str) -> None:
    request = create(kind, [("Litefs-Django-Else", "x"), ("X-One", "1")])
    copy = keep_original(request).copy()
    assert "LITEFS" not in "".join(request.META)
    assert "LITEFS" not in "".join(copy.META)
    assert copy.META["HTTP_X_ONE"] == "1"


@pytest.mark.parametrize("sender", KINDS)
@pytest.mark.parametrize("receiver", KINDS)
def test_only_original_headers(sender: str, receiver: str) -> None:
    """Headers that are added, merged or changed on the way have no effect."""
    headers = [("Host", "www.example.com"), ("Cookie", "b=\xff"), ("Traceparent", "1"), ("X-Odd", "\xe4&=,\xe5")]
    request = create(sender, [*headers, ("Content-Type", "text/x-\xe4")])
    expected = seen(request)
    changes = [("Host", "10.0.0.1"), ("Traceparent", "2"), ("Baggage", "3"), ("Cookie", "c=1"), ("Authorization", "x")]
    there = forward(request, receiver, "/", *changes)
    assert seen(there) == expected | {"REMOTE_ADDR": "203.0.113.7"}
    assert there.COOKIES.keys() == {"b"}
    assert there.is_secure()


@pytest.mark.parametrize("kind", KINDS)
def test_headers_that_functools_has_cached(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Django 6.2 caches them in this way."""
    headers = cached_property(lambda request: HttpHeaders(request.META))
    headers.__set_name__(HttpRequest, "headers")
    monkeypatch.setattr(HttpRequest, "headers", headers)
    there = forward(create(kind, [("Host", "www.example.com")]), kind, "/", ("Authorization", "x"))
    assert dict(there.headers) == {"Host": "www.example.com"}


@pytest.mark.parametrize("is_forced", [True, False])
@pytest.mark.parametrize("prefix", ["/site", ""])
@pytest.mark.parametrize("sender", KINDS)
@pytest.mark.parametrize("receiver", KINDS)
def test_path_prefix(sender: str, receiver: str, prefix: str, is_forced: bool) -> None:
    """The servers do not provide the original path. A proxy removes a forced prefix, except under ASGI without one."""
    with override_settings(FORCE_SCRIPT_NAME="/site" if is_forced else None):
        request = create(sender, [], "/\xe4 b/", "" if is_forced and sender == "wsgi" else prefix)
        there = forward(request, receiver, "/something/else/")
    assert there.path_info == request.path_info == "/\xe4 b/"
    assert there.META["SCRIPT_NAME"] == request.META["SCRIPT_NAME"]
    assert there.GET["q"] == "1"
    if sender == receiver:
        assert there.path == request.path
    assert get_script_prefix() == ("/site/" if is_forced or prefix else "/")
    set_script_prefix("/")


@pytest.mark.parametrize("receiver", KINDS)
def test_variables(receiver: str) -> None:
    variables = {"REMOTE_USER": "ad\xe4", "SERVER_NAME": "/run/site.sock", "SERVER_PORT": "80"}
    request = create("wsgi", [("Host", "www.example.com")], **variables, RAW_URI="/?q=%31")
    other = {"REMOTE_USER": "proxy", "RAW_URI": "/x"} if receiver == "wsgi" else {}
    there = forward(request, receiver, "/", **other)
    assert variables.items() <= there.META.items()
    assert there.META["QUERY_STRING"] == "q=%31"
    assert there.META.get("RAW_URI") in (None, "/?q=%31")
    there = forward(create("wsgi", []), receiver, "/", **other)
    assert "REMOTE_USER" not in there.META


@pytest.mark.parametrize("kind", KINDS)
def test_values_of_other_middleware(kind: str) -> None:
    """Tracing libraries store values in the request before this middleware, and read them after it."""
    request = create(kind, [("Cookie", "a=1")])
    request.META["a-tracer.span"] = request.span = object()
    assert request.COOKIES == {"a": "1"}
    original = keep_original(request)
    hop = Hop(source="a", target="b", scheme="http", client="x", digest="", issued=0, until=0)
    parts = keep_original(create(kind, [("Host", "x"), ("Cookie", "b=2")])).signed_parts(Note(0))
    original.restore(hop, parts)
    assert request.META["a-tracer.span"] is request.span
    assert request.COOKIES == {"b": "2"}


def test_a_body_from_djangos_test_client() -> None:
    request = AsyncRequestFactory().post("/", {"name": "Ada"})
    original = keep_original(request)
    original.read_small_body()
    assert request.POST["name"] == original.copy().POST["name"] == "Ada"


def test_a_request_of_another_handler() -> None:
    """Channels 3 has its own, for a router without "http"."""
    with pytest.raises(ImproperlyConfigured, match="get_asgi_application"):
        keep_original(HttpRequest())
