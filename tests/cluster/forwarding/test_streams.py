"""Streaming through a replica, and clients that disconnect."""

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.endpoint import Headers
from tests.support.fixtures import Serve
from tests.support.node import Node
from tests.support.pages import add_author, authors


@contextmanager
def opened(
    node: Node, path: str, length: int = 0, beginning: bytes = b"", headers: Headers = ()
) -> Iterator[HTTPConnection]:
    """Begin to send a form of this length, and disconnect after the block."""
    form = {"Content-Type": "application/x-www-form-urlencoded", "Content-Length": str(length)}
    with closing(node.connect()) as connection:
        connection.request("POST", path, beginning, form | dict(headers))
        yield connection


def test_server_sent_events(site: Cluster) -> None:
    with opened(site.replica, "/events/?name=events") as connection, connection.getresponse() as response:
        assert response.status == 200
        assert response.getheader("Content-Type") == "text/event-stream"
        assert response.read1() == b"data: first\n\n"
        # The view sends the second event after this write.
        assert add_author(site.primary, "go events").status == 200
        assert response.read1() == b"data: second\n\n"
        assert response.read1() == b""


def test_client_disconnects_from_stream(site: Cluster) -> None:
    assert add_author(site.primary, "go forever").status == 200
    with opened(site.replica, "/events/?name=forever&forever=1") as connection, connection.getresponse() as response:
        assert response.read1().startswith(b"data: first")
        assert not site.primary.found("ended forever")
    site.primary.wait_for_line("ended forever")


def test_client_disconnects_before_response(site: Cluster, tmp_path: Path) -> None:
    with opened(site.replica, f"/delayed/read/?name=abandoned&until={tmp_path}/go"):
        site.primary.wait_for_line("ran abandoned")
    assert add_author(site.replica, "meanwhile").status == 200
    (tmp_path / "go").touch()
    assert add_author(site.replica, "after").status == 200


def test_incomplete_upload(site: Cluster) -> None:
    """The primary does not process a part of the body."""
    for path, half in (("/swallow/?name=half", bytes(4_000_000)), ("/post/", b"name=half")):
        with opened(site.replica, path, 2 * len(half), half) as connection:
            connection.sock.shutdown(socket.SHUT_WR)
            assert connection.sock.recv(100)[:12] in (b"", b"HTTP/1.1 400")
    assert add_author(site.replica, "whole").status == 200
    assert authors(site.primary) == ["whole"]


def test_large_bodies_that_nobody_wants(site: Cluster, server: str) -> None:
    length = 3_000_000
    body = bytes(length) if server == "uvicorn" else b""  # under ASGI, Django receives it before any middleware
    for node in (site.primary, site.replica):
        for method, path in (("GET", "/who/"), ("POST", "/missing/")):
            with closing(node.connect()) as connection:
                connection.request(method, path, body, {"Content-Length": str(length)})
                with connection.getresponse() as response:
                    assert response.status == 413


def test_slow_upload_does_not_block_writers(site: Cluster) -> None:
    with opened(site.replica, "/post/", len("name=slow"), b"name=") as connection:
        for number in range(10):
            assert add_author(site.replica, str(number)).status == 200
        connection.send(b"slow")
        assert connection.getresponse().status == 200


@pytest.mark.slow
def test_slow_uploads_do_not_occupy_the_primary(cluster: Cluster, serve: Serve) -> None:
    """More uploads than the primary has threads, each above FILE_UPLOAD_MAX_MEMORY_SIZE."""
    serve("gunicorn", cluster.primary, options=["--threads=2"])
    serve("gunicorn", cluster.replica)
    body = bytes(3_000_000)
    with ExitStack() as stack:
        uploads = [stack.enter_context(opened(cluster.replica, "/swallow/", len(body), body[1:])) for _ in range(4)]
        for node in (cluster.primary, cluster.replica):
            assert add_author(node, node.name).status == 200
            assert node.fetch("GET", "/authors/").status == 200
        for upload in uploads:
            upload.send(body[:1])
            assert upload.getresponse().status == 200


def test_range(site: Cluster) -> None:
    reply = site.replica.fetch("POST", "/ranged/", b"", [("Range", "bytes=10-19")])
    assert (reply.status, reply.body) == (206, bytes(range(10, 20)))
    assert reply.get("Content-Range") == "bytes 10-19/100"


def test_expect_continue(site: Cluster) -> None:
    """The application server of the replica responds; the header is not forwarded."""
    with opened(site.replica, "/who/", 3, headers=[("Expect", "100-continue")]) as connection:
        assert connection.sock.recv(1 << 16).startswith(b"HTTP/1.1 100")
        connection.send(b"abc")
        response = connection.getresponse()
        assert response.status == 200
        assert b'"Expect"' not in response.read()


def test_head(site: Cluster) -> None:
    here, there = (node.fetch("HEAD", "/answer/?status=200") for node in (site.primary, site.replica))
    assert there.get("X-Node") == site.primary.name
    assert (there.status, there.body, there.get("Content-Length")) == (200, b"", here.get("Content-Length"))


def test_chunked_body(site: Cluster) -> None:
    """Without LiteFSMiddleware, Django would ignore it under WSGI."""
    request = b"POST /who/ HTTP/1.1\r\nHost: 127.0.0.1\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n"
    request += b"3\r\nabc\r\n" + b"5\r\ndefgh\r\n" + b"0\r\n\r\n"
    here, there = (node.raw(request).partition(b"\r\n\r\n")[2] for node in (site.primary, site.replica))
    assert b'"length": 8' in here
    assert b'"length": 8' in there


def test_development_server(cluster: Cluster, serve: Serve) -> None:
    serve("runserver")
    reply = cluster.replica.fetch("POST", "/who/", b"abc")
    assert (reply.status, reply.json["node"], reply.json["length"]) == (200, cluster.primary.name, 3)
    # It does not decode chunks.
    assert cluster.replica.fetch("POST", "/who/", headers=[("Transfer-Encoding", "chunked")]).status == 411


@pytest.mark.exhaustive
def test_memory_usage(site: Cluster) -> None:
    """Send and receive 200 MiB in four threads."""
    node, body = site.replica, bytes(50 << 20)
    processes = node.processes("application")

    def memory() -> int:
        return sum(process.memory_info().rss for process in processes)

    def transfer() -> None:
        assert node.fetch("POST", "/swallow/", body).status == 200
        assert len(node.fetch("POST", "/big/?megabytes=50", b"").body) == 50 << 20

    transfer()
    before = most = memory()
    with ThreadPoolExecutor(4) as threads:
        transfers = [threads.submit(transfer) for _ in range(4)]
        while wait(transfers, timeout=0.01).not_done:
            most = max(most, memory())
    assert [each.exception() for each in transfers] == [None] * 4
    assert most - before < 30 << 20, f"{(most - before) >> 20} MiB more"
