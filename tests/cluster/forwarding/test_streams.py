"""Streaming through a replica, and clients that disconnect."""

from __future__ import annotations

import http.client
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import psutil
import pytest

from tests.cluster.forwarding.conftest import StartSite
from tests.cluster.forwarding.site import Site, SiteNode, send
from tests.machine import wait_until

pytestmark = pytest.mark.cluster


@contextmanager
def opened(node: SiteNode, path: str) -> Iterator[http.client.HTTPResponse]:
    connection = http.client.HTTPConnection("127.0.0.1", node.port, timeout=30)
    try:
        send(connection, "POST", path, b"", ())
        with connection.getresponse() as response:
            yield response
    finally:
        connection.close()


def test_server_sent_events(site: Site) -> None:
    name = f"events-{site.replica.server}"
    with opened(site.replica, f"/events/?name={name}") as response:
        assert response.status == 200
        assert response.getheader("Content-Type") == "text/event-stream"
        assert response.read1() == b"data: first\n\n"
        # The view sends the second event after this write.
        assert site.primary.fetch("POST", "/post/", {"name": f"go {name}"}).status == 200
        assert response.read1() == b"data: second\n\n"
        assert response.read1() == b""


def test_client_disconnects_from_stream(site: Site) -> None:
    name = f"forever-{site.replica.server}"
    assert site.primary.fetch("POST", "/post/", {"name": f"go {name}"}).status == 200
    with opened(site.replica, f"/events/?name={name}&forever=1") as response:
        assert response.read1().startswith(b"data: first")
        assert f"ended {name}" not in site.primary.output()
    wait_until(lambda: f"ended {name}" in site.primary.output(), "the primary's stream has ended", context=site.logs)


def test_client_disconnects_before_response(site: Site) -> None:
    with socket.create_connection(("127.0.0.1", site.replica.port)) as connection:
        connection.sendall(b"POST /slow/?seconds=1 HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 0\r\n\r\n")
        time.sleep(0.2)
    assert site.replica.fetch("POST", "/post/", {"name": f"after {site.replica.server}"}).status == 200


def test_incomplete_upload(site: Site) -> None:
    """The primary does not process a part of the body."""
    before = site.primary.fetch("GET", "/authors/").json["names"]
    with socket.create_connection(("127.0.0.1", site.replica.port)) as connection:
        head = b"POST /swallow/?name=half HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 9000000\r\n\r\n"
        connection.sendall(head + b"x" * 4_000_000)
        connection.shutdown(socket.SHUT_WR)
        assert connection.recv(100)[:12] in (b"", b"HTTP/1.1 400")
    with socket.create_connection(("127.0.0.1", site.replica.port)) as connection:
        head = b"POST /post/ HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/x-www-form-urlencoded\r\n"
        connection.sendall(head + b"Content-Length: 100\r\n\r\nname=half")
        connection.shutdown(socket.SHUT_WR)
        assert connection.recv(100)[:12] in (b"", b"HTTP/1.1 400")
    assert site.replica.fetch("POST", "/post/", {"name": f"whole {site.replica.server}"}).status == 200
    after = site.primary.fetch("GET", "/authors/").json["names"]
    assert set(after) - set(before) == {f"whole {site.replica.server}"}


def test_slow_upload_does_not_block_writers(site: Site) -> None:
    name = f"slow {site.replica.server}"
    body = f"name={name.replace(' ', '+')}".encode()
    with socket.create_connection(("127.0.0.1", site.replica.port), timeout=30) as connection:
        head = f"POST /post/ HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {len(body)}\r\n"
        head += "Content-Type: application/x-www-form-urlencoded\r\nConnection: close\r\n\r\n"
        connection.sendall(head.encode() + body[:5])
        for number in range(20):
            assert site.replica.fetch("POST", "/post/", {"name": f"{name} {number}"}).status == 200
        connection.sendall(body[5:])
        received = b""
        while chunk := connection.recv(1 << 16):
            received += chunk
    assert received.startswith(b"HTTP/1.1 200")


@pytest.mark.slow
def test_slow_uploads_do_not_occupy_the_primary(start_site: StartSite) -> None:
    """More uploads than the primary has threads, each above FILE_UPLOAD_MAX_MEMORY_SIZE."""
    site = start_site("gunicorn", FORWARDING_TIMEOUT=5)
    site.primary.workers, site.primary.threads = 1, 2
    site.primary.stop()
    site.start()
    body = bytes(3_000_000)
    head = f"POST /swallow/ HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    with ExitStack() as stack:
        uploads = [
            stack.enter_context(socket.create_connection(("127.0.0.1", node.port), timeout=30))
            for node in site.replicas * 2
        ]
        for upload in uploads:
            upload.sendall(head.encode() + body[1:])
        for node in site.nodes:
            assert node.fetch("POST", "/post/", {"name": f"beside {node.name}"}).status == 200
            assert node.fetch("GET", "/authors/").status == 200
        for upload in uploads:
            upload.sendall(body[:1])
            assert upload.makefile("rb").readline() == b"HTTP/1.1 200 OK\r\n"


def test_range(site: Site) -> None:
    reply = site.replica.fetch("POST", "/ranged/", b"", [("Range", "bytes=10-19")])
    assert (reply.status, reply.body) == (206, bytes(range(10, 20)))
    assert reply.get("Content-Range") == "bytes 10-19/100"


def test_expect_continue(site: Site) -> None:
    """The application server of the replica responds; the header is not forwarded."""
    with socket.create_connection(("127.0.0.1", site.replica.port), timeout=30) as connection:
        head = b"POST /who/ HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 3\r\nExpect: 100-continue\r\n"
        connection.sendall(head + b"Connection: close\r\n\r\n")
        assert connection.recv(1 << 16).startswith(b"HTTP/1.1 100")
        connection.sendall(b"abc")
        received = b""
        while chunk := connection.recv(1 << 16):
            received += chunk
    assert received.startswith(b"HTTP/1.1 200")
    assert b'"Expect"' not in received


def test_head(site: Site) -> None:
    here, there = (node.fetch("HEAD", "/answer/?status=200") for node in (site.primary, site.replica))
    assert there.get("X-Node") == site.primary.name
    assert (there.status, there.body, there.get("Content-Length")) == (200, b"", here.get("Content-Length"))


def test_chunked_body(site: Site) -> None:
    """Without LiteFSMiddleware, Django would ignore it under WSGI."""
    request = b"POST /who/ HTTP/1.1\r\nHost: 127.0.0.1\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n"
    request += b"3\r\nabc\r\n" + b"5\r\ndefgh\r\n" + b"0\r\n\r\n"
    here, there = (node.raw(request).partition(b"\r\n\r\n")[2] for node in (site.primary, site.replica))
    assert b'"length": 8' in here
    assert b'"length": 8' in there


def test_development_server(start_site: StartSite) -> None:
    site = start_site("runserver")
    reply = site.replica.fetch("POST", "/who/", b"abc")
    assert (reply.status, reply.json["node"], reply.json["length"]) == (200, site.primary.name, 3)
    # It does not decode chunks.
    assert site.replica.fetch("POST", "/who/", headers=[("Transfer-Encoding", "chunked")]).status == 411


@pytest.mark.slow
def test_memory_usage(site: Site) -> None:
    """Send and receive 200 MiB in four threads."""

    def memory() -> int:
        assert node.process is not None
        process = psutil.Process(node.process.pid)
        return sum(each.memory_info().rss for each in (process, *process.children(recursive=True)))

    node = site.replica
    body = bytes(50 << 20)

    def go() -> None:
        assert node.fetch("POST", "/swallow/", body).status == 200
        assert len(node.fetch("POST", "/big/?megabytes=50", b"").body) == 50 << 20

    go()
    before = memory()
    threads = [threading.Thread(target=go) for _ in range(4)]
    for thread in threads:
        thread.start()
    most = 0
    while any(thread.is_alive() for thread in threads):
        most = max(most, memory())
        time.sleep(0.01)
    assert most - before < 30 << 20, f"{(most - before) >> 20} MiB more"
