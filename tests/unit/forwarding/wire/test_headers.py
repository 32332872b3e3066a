import string
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from litefs_django.forwarding.wire.headers import (
    MalformedRequest,
    checked_host,
    environ_headers,
    environ_target,
    is_ours,
    joined,
    request_headers,
    response_headers,
    scope_headers,
    scope_target,
    split_long,
)

names = st.text(string.ascii_letters + string.digits + "-", min_size=1, max_size=12)
values = st.text(string.printable.replace("\r", "").replace("\n", "").replace("\v", "").replace("\f", ""), max_size=12)
headers = st.lists(st.tuples(names, values), max_size=8)


@pytest.mark.parametrize(
    "name",
    ["Litefs-Django-Hop", "LITEFS_DJANGO_HOP", "litefs_django-hop", "litefs-django_answer", "Litefs-Django-Anything"],
)
def test_our_headers_are_not_forwarded(name: str) -> None:
    assert is_ours(name)
    assert request_headers([(name, "x")]) == response_headers([(name, "x")]) == []


HOP_BY_HOP = ["Connection", "Keep-Alive", "Proxy-Authenticate", "Proxy-Authorization", "Proxy-Connection"]
HOP_BY_HOP += ["TE", "Trailer", "Transfer-Encoding", "Upgrade"]


@pytest.mark.parametrize("name", HOP_BY_HOP)
def test_hop_by_hop_headers(name: str) -> None:
    for spelled in (name, name.lower(), name.upper()):
        assert request_headers([(spelled, "x")]) == response_headers([(spelled, "x")]) == []


@pytest.mark.parametrize("name", ["Expect", "Content-Length", "Host"])
def test_headers_that_the_client_sets(name: str) -> None:
    assert request_headers([(name, "x")]) == []


def test_connection_cannot_remove_headers() -> None:
    """Django ignores the header Connection, too."""
    named = [("cookie", "a=b"), ("x-client-verified", "NONE"), ("x-forwarded-for", "203.0.113.7")]
    connection = ("Connection", "close, Cookie, X-Client-Verified, X-Forwarded-For")
    assert request_headers([connection, *named]) == response_headers([connection, *named]) == named


def test_request_headers_are_sorted_and_joined() -> None:
    came = [("X-One", "1"), ("Cookie", "a=b"), ("x-one", " 2\t"), ("cookie", "c=d"), ("Content-Type", ""), ("A", "")]
    assert request_headers(came) == [("a", ""), ("cookie", "a=b; c=d"), ("x-one", "1,2")]


def test_response_headers_are_unchanged() -> None:
    came = [("Set-Cookie", "a=1; Path=/"), ("Set-Cookie", "b=2"), ("Content-Encoding", "gzip"), ("Content-Length", "7")]
    assert response_headers([*came, ("Date", "now"), ("Server", "x")]) == came


@given(headers)
def test_forwarded_headers_are_valid(came: list[tuple[str, str]]) -> None:
    """The primary computes the same headers from those it receives."""
    sent = request_headers(came)
    assert request_headers(sent[::-1]) == sent
    for name, value in sent:
        assert not set(f"{name}{value}") & {"\r", "\n", "\0"}


@pytest.mark.parametrize("value", ["a\r\nX-Evil: 1", "a\n b", "a\0", "a\r"])
def test_invalid_value(value: str) -> None:
    with pytest.raises(MalformedRequest):
        request_headers([("X-One", value)])


@pytest.mark.parametrize("name", ["X One", "X:One", "X\r\n", ""])
def test_invalid_name(name: str) -> None:
    with pytest.raises(MalformedRequest):
        request_headers([(name, "x")])


def test_wsgi_headers() -> None:
    environ = {"HTTP_X_ONE": "1", "CONTENT_TYPE": "text/plain", "CONTENT_LENGTH": "3", "SERVER_NAME": "x"}
    assert environ_headers(environ) == [("X-One", "1"), ("Content-Type", "text/plain")]


def test_asgi_headers() -> None:
    scope = {"headers": [(b"x-one", b"1"), (b"x-one", b"\xe4"), (b"x_one", b"3")]}
    assert scope_headers(scope) == [("x-one", "1"), ("x-one", "ä")]


@pytest.mark.parametrize("host", ["www.example.com", "127.0.0.1:8000", "[::1]:8000", ""])
def test_valid_host(host: str) -> None:
    assert checked_host(host) == host


@pytest.mark.parametrize("host", ["a,b", "a b", "a\r\nX: y", "a/b", "a\0", "ä.example"])
def test_invalid_host(host: str) -> None:
    with pytest.raises(MalformedRequest):
        checked_host(host)


@pytest.mark.parametrize(
    ("raw", "target"),
    [
        ("/", "/"),
        ("/a%2Fb/%e4?x=%7e&y", "/a%2Fb/%e4?x=%7e&y"),
        ("/100%/%41", "/100%/%41"),
        ("/\xc3\xa4", "/%C3%A4"),
        ("//evil.example/x", "//evil.example/x"),
        ("http://evil.example/x?y", "/x?y"),
        ("/x#fragment", "/x"),
    ],
)
def test_wsgi_target(raw: str, target: str) -> None:
    assert environ_target({"RAW_URI": raw}) == target
    assert environ_target({"REQUEST_URI": raw}) == target
    # The primary computes the same target.
    assert environ_target({"RAW_URI": target}) == target


@pytest.mark.parametrize("raw", ["*", "evil.example:443", "/a b", "/a\r\nX: y", "/a\0", "http://evil.example", "@x"])
def test_invalid_target(raw: str) -> None:
    with pytest.raises(MalformedRequest):
        environ_target({"RAW_URI": raw})


def test_target_without_raw_path() -> None:
    environ = {"SCRIPT_NAME": "/site", "PATH_INFO": "/\xc3\xa4 b", "QUERY_STRING": "q=%e4"}
    assert environ_target(environ) == "/site/%C3%A4%20b?q=%e4"


@given(st.text(st.characters(max_codepoint=255), max_size=20))
def test_replica_and_primary_compute_the_same_target(path: str) -> None:
    """The signature must match even if the servers provide only the decoded path."""
    from urllib.parse import unquote_to_bytes

    sent = environ_target({"PATH_INFO": f"/{path}"})
    received = unquote_to_bytes(sent.partition("?")[0]).decode("latin-1")
    assert environ_target({"PATH_INFO": received}) == sent


@pytest.mark.parametrize(
    ("scope", "target"),
    [
        ({"path": "/ä", "raw_path": b"/%c3%a4", "query_string": b"a=b"}, "/%c3%a4?a=b"),
        ({"path": "/ä", "query_string": b""}, "/%C3%A4"),
        ({"path": "/ä", "raw_path": None}, "/%C3%A4"),
    ],
)
def test_asgi_target(scope: dict[str, Any], target: str) -> None:
    assert scope_target(scope) == target


def test_a_content_type_under_both_keys_is_sent_once() -> None:
    """nginx passes both to uWSGI."""
    environ = {"HTTP_CONTENT_TYPE": "text/plain", "CONTENT_TYPE": "text/plain"}
    assert request_headers(environ_headers(environ)) == [("content-type", "text/plain")]


@pytest.mark.parametrize("name", ["cookie", "x-token"])
@pytest.mark.parametrize("lengths", [[5000, 5000], [10, 8100, 10, 7990], [3000] * 7, [9000]])
def test_long_values_are_split_where_they_were_joined(name: str, lengths: list[int]) -> None:
    sent = request_headers([(name, "a=1, b=".ljust(length, "x")) for length in lengths])
    lines = split_long(sent, "; ")
    assert max(len(value) for _, value in lines) <= max(8000, *lengths)
    assert list(joined(lines).items()) == sent


def test_a_wsgi_server_joins_cookies_with_commas() -> None:
    line = "a=1; b=".ljust(5000, "x")
    assert split_long([("cookie", f"{line},{line}")], ",") == [("cookie", line)] * 2
