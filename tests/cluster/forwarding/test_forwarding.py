"""Requests that a replica forwards look unchanged to the view, and responses to the client."""

import hashlib
from contextlib import closing

import pytest

from tests.support.cluster import Cluster
from tests.support.pages import add_author, authors, ran_on


def test_post_is_forwarded(site: Cluster) -> None:
    for node in site.nodes:
        assert ran_on(add_author(node, node.name)) == site.primary.name
    assert authors(site.primary) == ["node1", "node2", "node3"]


def test_a_page_in_reads_is_not_forwarded(site: Cluster) -> None:
    for node in site.nodes:
        assert node.fetch("GET", "/authors/").json["node"] == node.name


@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH", "DELETE", "PURGE"])
def test_request_is_unchanged(site: Cluster, method: str) -> None:
    headers = [
        ("Host", "www.example.com"),
        ("X-One", "1"),
        ("Accept-Encoding", "br"),
        ("User-Agent", "test"),
        ("Cookie", "a=b; c=d\xe4"),
        ("Content-Type", "application/x-odd"),
        ("X-Forwarded-For", "203.0.113.9"),
        ("If-None-Match", '"x"'),
        ("X-Latin", "\xc3\xa4"),
        ("X-Octets", "\xe4 \xff &+%=\xc3"),
    ]
    path = "/who/a%2Fb/%e4/100%?q=%7e&e=&%41=%zz"
    here, there = (node.fetch(method, path, b"the body", headers).json for node in (site.primary, site.replica))
    assert here == there
    assert there["host"] == "www.example.com"
    assert there["headers"]["X-One"] == "1"
    assert there["body"] == hashlib.sha256(b"the body").hexdigest()
    assert there["ours"] == []


def test_long_repeated_headers(site: Cluster) -> None:
    """gunicorn accepts each line, but not their joined value."""
    headers = [("Cookie", f"theme=dark; {name}={'x' * 5000}") for name in ("a", "b")]
    here, there = (node.fetch("POST", "/who/", b"", headers).json for node in (site.primary, site.replica))
    # Under ASGI, Django 5.2 joins the lines with a comma.
    assert here["headers"]["Cookie"].replace(",", "; ") == there["headers"]["Cookie"].replace(",", "; ")


def test_a_file_that_is_left_to_the_web_server(site: Cluster) -> None:
    """Like nginx, the client reads only the head."""
    with closing(site.replica.connect()) as connection:
        connection.request("POST", "/sendfile/")
        with connection.getresponse() as response:
            assert (response.status, response.getheader("Content-Length")) == (200, "1000")
            assert response.getheader("X-Accel-Redirect") == "/protected/book.pdf"
    site.primary.wait_for_line("views.sendfile has responded with X-Accel-Redirect")


def test_client_address(site: Cluster) -> None:
    """All nodes share one IP address here, but the URL shows the port of the replica."""
    reply = site.replica.fetch("POST", "/who/", b"").json
    assert reply["client"] == "127.0.0.1"
    assert reply["url"] == f"{site.replica.url}/who/"


@pytest.mark.slow
@pytest.mark.parametrize("status", [200, 201, 204, 304, 400, 401, 403, 404, 409, 418, 500, 503])
def test_response_is_unchanged(site: Cluster, status: int) -> None:
    path = f"/answer/?status={status}" + ("&empty=1" if status in (204, 304) else "")
    here, there = (node.fetch("POST", path, b"x") for node in (site.primary, site.replica))
    assert (there.status, there.body) == (here.status, here.body) == (status, here.body)
    for name in ("X-Node", "Content-Encoding", "Content-Type", "Content-Length", "X-Frame-Options", "Date", "Server"):
        assert len(there.all(name)) == len(here.all(name)), name
    assert there.get("X-Node") == site.primary.name
    assert there.all("Set-Cookie") == here.all("Set-Cookie")
    assert len(there.all("Set-Cookie")) == 2


def test_many_response_headers(site: Cluster) -> None:
    """http.client accepts only 100."""
    answer = site.replica.raw(b"POST /answer/?more=900 HTTP/1.0\r\nContent-Length: 1\r\n\r\nx")
    assert b" 200 OK\r\n" in answer
    assert answer.lower().count(b"\r\nx-more-") == 900
    assert answer.endswith(b"the body")


@pytest.mark.slow
@pytest.mark.parametrize("length", [0, 1, 2621440, 2621441, 20_000_000])
def test_request_body(site: Cluster, length: int) -> None:
    """Bodies up to 2.5 MiB are kept in memory, larger ones in a temporary file."""
    body = b"x" * (length - 4) + length.to_bytes(4) if length > 4 else b"x" * length
    reply = site.replica.fetch("POST", "/swallow/", body)
    assert reply.status == 200, reply
    assert reply.json == {"node": site.primary.name, "length": length, "digest": hashlib.sha256(body).hexdigest()}


@pytest.mark.parametrize("server", ["gunicorn"])
def test_body_in_wsgi_input(site: Cluster) -> None:
    for node in site.nodes:
        assert node.fetch("POST", "/wsgi-input/", b"the body").json == {"node": site.primary.name, "body": "the body"}


@pytest.mark.parametrize("length", ["", "&length=1"])
def test_large_response(site: Cluster, length: str) -> None:
    reply = site.replica.fetch("POST", f"/big/?megabytes=40{length}", b"")
    assert len(reply.body) == 40 << 20
    assert reply.body[:256] == bytes(range(256))
    assert reply.get("Content-Length") == (str(40 << 20) if length else None)


def test_file_upload(site: Cluster) -> None:
    content = bytes(range(256)) * 20000
    boundary = "----x"
    parts = [
        f'--{boundary}\r\nContent-Disposition: form-data; name="name"\r\n\r\nada\r\n'.encode(),
        f'--{boundary}\r\nContent-Disposition: form-data; name="file"; filename="f"\r\n\r\n'.encode() + content,
        f"\r\n--{boundary}--\r\n".encode(),
    ]
    headers = [("Content-Type", f"multipart/form-data; boundary={boundary}")]
    reply = site.replica.fetch("POST", "/upload/", b"".join(parts), headers)
    assert reply.status == 200, reply
    assert reply.json["digest"] == hashlib.sha256(content).hexdigest()


def test_error_on_primary(site: Cluster) -> None:
    """The view fails after a write. The replica returns the response and does not retry."""
    reply = site.replica.fetch("POST", "/failing/", {"name": "failing"})
    assert (reply.status, reply.get("Retry-After")) == (500, None)
    assert "Server Error" in reply.text
    assert site.primary.output().count("RuntimeError: ") == 1
    assert site.replica.logged() == []
    assert authors(site.primary).count("failing") == 1
