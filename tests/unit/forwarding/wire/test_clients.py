"""The HTTP client against a server that sends prepared responses, which real servers rarely send."""

import asyncio
import gc
import http.client
import io
import os
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest
from asgiref.sync import ThreadSensitiveContext

from litefs_django.cluster.peers.certificates import issue_for_https
from litefs_django.forwarding.wire import file_responses, http_client, http_response
from litefs_django.forwarding.wire.body import CHUNK_SIZE, Body
from litefs_django.forwarding.wire.http_client import MAX_IDLE
from litefs_django.forwarding.wire.http_response import CHECK_INTERVAL, MAX_HEADERS
from litefs_django.forwarding.wire.transport import (
    ConnectionLost,
    NotSent,
    OutgoingRequest,
    PrimaryResponse,
    close_resources,
)
from tests.support.local_server import LocalServer
from tests.support.machine import unresponsive_url, wait_until
from tests.support.verdicts import check_duration

OK = b"HTTP/1.1 200 OK\r\nConnection: keep-alive\r\nContent-Length: 2\r\n\r\nok"


class Server:
    """Sends the next of `answers` for each request, and stores the requests.

    None closes the connection, as does the end of the list.
    """

    def __init__(self, *answers: bytes | None) -> None:
        self.answers = list(answers)
        self.requests: list[bytes] = []
        self.connections = 0
        self.closed = 0
        self.late_bytes = 0  # of each answer, which are sent after MAX_IDLE
        self._open: socket.socket | None = None
        self._socket = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._socket.getsockname()[1]}"
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self._socket.accept()
            except OSError:
                return
            self.connections += 1
            self._open = connection
            with connection, suppress(OSError):
                while self.answers and (request := self._read(connection)):
                    self.requests.append(request)
                    answer = self.answers.pop(0)
                    if answer is None:
                        break
                    if late := self.late_bytes:
                        connection.sendall(answer[:-late])
                        time.sleep(MAX_IDLE + 0.2)
                    connection.sendall(answer[-late:])
            self.closed += 1

    @staticmethod
    def _read(connection: socket.socket) -> bytes:
        data = b""
        while b"\r\n\r\n" not in data:
            chunk = connection.recv(1 << 16)
            if not chunk:
                return b""
            data += chunk
        head, _, body = data.partition(b"\r\n\r\n")
        length = next((int(line[16:]) for line in head.split(b"\r\n") if line.startswith(b"Content-Length: ")), 0)
        while len(body) < length and (chunk := connection.recv(1 << 16)):
            body += chunk
        return head + b"\r\n\r\n" + body

    def close(self) -> None:
        self._socket.shutdown(socket.SHUT_RDWR)
        if self._open is not None:
            with suppress(OSError):
                self._open.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        self._thread.join(5)


StartServer = Callable[..., Server]


@pytest.fixture
def serve() -> Iterator[StartServer]:
    servers: list[Server] = []

    def start(*answers: bytes | None) -> Server:
        servers.append(Server(*answers))
        return servers[-1]

    yield start
    for server in servers:
        server.close()


class Got:
    """A complete response."""

    def __init__(self, response: PrimaryResponse, body: bytes) -> None:
        self.status, self.reason, self.body = response.status_code, response.reason_phrase, body
        self.headers = list(response.items())
        self.is_early = response.is_early


def in_memory(data: bytes) -> Body:
    return Body(io.BytesIO(data), len(data), "")


class Client:
    """The client as WSGI or ASGI calls it, with one event loop for all requests."""

    def __init__(self, is_async: bool) -> None:
        self.runner = asyncio.Runner() if is_async else None

    def send(self, server: Server | str, *, method: str = "POST", target: str = "/", **changes: Any) -> Got:
        options = {
            "headers": [("Host", "x")],
            "body": in_memory(b""),
            "timeout": 60.0,
            "connect_timeout": 2.0,
            **changes,
        }
        outgoing = OutgoingRequest(
            url=server if isinstance(server, str) else server.url, method=method, target=target, **options
        )
        if self.runner is None:
            response = http_client.send(outgoing)
            try:
                return Got(response, b"".join(response))
            finally:
                close_resources(response)
        return self.runner.run(self._asend(outgoing))

    def sleep(self, seconds: float) -> None:
        """Sleep while the event loop runs."""
        if self.runner is None:
            time.sleep(seconds)
        else:
            self.runner.run(asyncio.sleep(seconds))

    @staticmethod
    async def _asend(outgoing: OutgoingRequest) -> Got:
        async with ThreadSensitiveContext():
            response = await http_client.asend(outgoing)
        file_responses.read_while_sending(response)
        try:
            return Got(response, b"".join([chunk async for chunk in response]))
        finally:
            close_resources(response)


@pytest.fixture(params=[False, True], ids=["wsgi", "asgi"])
def client(request: pytest.FixtureRequest) -> Iterator[Client]:
    client = Client(request.param)
    yield client
    if client.runner is not None:
        client.runner.close()


@pytest.fixture(autouse=True)
def empty_pool(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Give each test its own connection pool, and close it."""
    pool = http_client._Pool()
    monkeypatch.setattr(http_client, "_pool", pool)
    yield
    for waiting in pool._idle.values():
        for _, connection in waiting:
            connection.close()


def test_request_is_sent_unchanged(client: Client, serve: StartServer) -> None:
    server = serve(OK)
    headers = [("Host", "www.example.com"), ("X-One", "1"), ("X-One", "2"), ("Content-Length", "3")]
    client.send(server, method="PATCH", target="//a/%e4/../100%?x=%7e|", headers=headers, body=in_memory(b"abc"))
    head, _, body = server.requests[0].partition(b"\r\n\r\n")
    line, *lines = head.split(b"\r\n")
    assert (line, body) == (b"PATCH //a/%e4/../100%?x=%7e| HTTP/1.1", b"abc")
    assert sorted(lines) == [b"Content-Length: 3", b"Host: www.example.com", b"X-One: 1", b"X-One: 2"]


def test_informational_responses(client: Client, serve: StartServer) -> None:
    early = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </x>\r\n\r\n"
    got = client.send(serve(early + OK))
    assert (got.status, got.body) == (200, b"ok")
    assert got.headers == [("Content-Length", "2")]


def test_debuglevel(client: Client, serve: StartServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """With it, http.client passes more arguments to its response class."""
    monkeypatch.setattr(http.client.HTTPConnection, "debuglevel", 1)
    assert client.send(serve(OK)).body == b"ok"


def test_response_headers(client: Client, serve: StartServer) -> None:
    head = (
        b"HTTP/1.1 299 Odd\r\nSet-Cookie: a=1; Path=/\r\nSet-Cookie: b=2\r\nX-Odd: \xe4 b\r\nContent-Length: 0\r\n\r\n"
    )
    got = client.send(serve(head))
    assert (got.status, got.reason) == (299, "Odd")
    assert got.headers == [
        ("Set-Cookie", "a=1; Path=/"),
        ("Set-Cookie", "b=2"),
        ("X-Odd", "\xe4 b"),
        ("Content-Length", "0"),
    ]


@pytest.mark.parametrize("header", [("X Odd", "1"), ("X-Title", "a\fb"), ("Content-Length", "None")])
def test_invalid_header_of_a_view(client: Client, serve: StartServer, header: tuple[str, str]) -> None:
    """uWSGI sends these, and h11 would reject them."""
    got = client.send(serve(f"HTTP/1.1 200 OK\r\n{': '.join(header)}\r\n\r\nok".encode()))
    assert (got.headers, got.body) == ([header], b"ok")


def test_folded_header(client: Client, serve: StartServer) -> None:
    got = client.send(serve(b"HTTP/1.1 204 -\r\nX-Long: a\r\n b\r\n\r\n"))
    assert got.headers == [("X-Long", "a b")]


@pytest.mark.parametrize(
    ("method", "rest", "body"),
    [
        ("HEAD", b"200 OK\r\ncontent-length: 2\r\n\r\n", b""),
        ("GET", b"304 Not Modified\r\nContent-Length: 2\r\n\r\n", b""),
        ("POST", b"204 No Content\r\n\r\n", b""),
        ("POST", b"200 OK\r\ntransfer-encoding: Chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n", b"ok"),
        ("POST", b"200 OK\r\n\r\nuntil the end", b"until the end"),
    ],
)
def test_end_of_body(client: Client, serve: StartServer, method: str, rest: bytes, body: bytes) -> None:
    assert client.send(serve(b"HTTP/1.1 " + rest), method=method).body == body


CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"


@contextmanager
def offered(client: Client, **options: Any) -> Iterator[tuple[socket.socket, Future[Got]]]:
    """Begin a write whose body is withheld. Yield the server's end of the connection after the head, and the result."""
    with ThreadPoolExecutor(1) as pool, socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        options |= {"headers": [("Content-Length", "1")], "body": in_memory(b"x"), "withholds_body": True}
        result = pool.submit(client.send, url, **options)
        connection, _ = listener.accept()
        with connection:
            assert connection.recv(1000).endswith(b"\r\nExpect: 100-continue\r\n\r\n")
            yield connection, result


@pytest.mark.parametrize("before", [b"", b"HTTP/1.1 103 Early Hints\r\n\r\n"])
def test_the_body_follows_100_continue(client: Client, before: bytes) -> None:
    with offered(client) as (connection, result):
        connection.sendall(before + CONTINUE)
        assert connection.recv(9) == b"x"
        connection.sendall(OK)
        assert result.result().body == b"ok"


@pytest.mark.parametrize("has_continued", [False, True])
def test_a_write_is_unsent_until_100_continue(client: Client, has_continued: bool) -> None:
    with offered(client) as (connection, result):
        if has_continued:
            connection.sendall(CONTINUE)
        connection.shutdown(socket.SHUT_WR)
        assert isinstance(result.exception(), ConnectionLost if has_continued else NotSent)
        assert connection.recv(9) == (b"x" if has_continued else b"")


@pytest.mark.parametrize("options", [{"timeout": 0.05}, {"is_gone": lambda: True}], ids=["timeout", "successor"])
def test_a_frozen_server_never_gets_the_body(
    client: Client, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any]
) -> None:
    monkeypatch.setattr(http_response, "_CONTINUE_TIME", 0)
    with offered(client, **options) as (connection, result):
        assert isinstance(result.exception(), NotSent)
        assert connection.recv(9) == b""


@pytest.mark.parametrize("late", [b"", CONTINUE])
def test_a_health_check_replaces_100_continue(client: Client, monkeypatch: pytest.MonkeyPatch, late: bytes) -> None:
    monkeypatch.setattr(http_response, "_CONTINUE_TIME", 0)
    with offered(client, has_answered=lambda since: True) as (connection, result):
        assert connection.recv(9) == b"x"
        connection.sendall(late + OK)
        got = result.result()
        assert (got.body, got.is_early) == (b"ok", False)


def test_an_answer_in_place_of_100_continue(client: Client) -> None:
    """The server still expects the body, so it would take the next request on this connection for it."""
    with offered(client) as (connection, result):
        connection.sendall(OK.replace(b"200", b"503"))
        got = result.result()
        assert (got.status, got.body, got.is_early) == (503, b"ok", True)
        assert connection.recv(9) == b""


def test_large_bodies_with_tls(client: Client, tmp_path: Path) -> None:
    """TLS has its own buffer, and its own errors for a read that would block."""
    identity = issue_for_https("web1", ("secret",), "localhost")
    (tmp_path / "node.pem").write_text(identity.key_and_certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "node.pem")
    content = os.urandom(3 * CHUNK_SIZE)

    class Echo(BaseHTTPRequestHandler):
        def setup(self) -> None:
            self.request = context.wrap_socket(self.request, server_side=True)
            super().setup()

        def do_POST(self) -> None:
            body = self.rfile.read(len(content))
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body[:-1]))
            time.sleep(0.05)
            self.wfile.write(body[-1:])
            self.request.close()

    with LocalServer(Echo) as server:
        url = server.url.replace("http://127.0.0.1", "https://localhost")
        assert client.send(url, body=in_memory(content), identity=identity).body == content


def test_large_response_headers(client: Client, serve: StartServer) -> None:
    """Content-Security-Policy can be long."""
    head = b"HTTP/1.1 200 OK\r\nX-Long: %s\r\n" % (b"x" * 20_000)
    many = b"".join(b"X-%d: %s\r\n" % (number, b"y" * 100) for number in range(1000))
    got = client.send(serve(head + many + b"Content-Length: 2\r\n\r\nok"))
    assert len(dict(got.headers)["X-Long"]) == 20_000
    assert [name for name, _ in got.headers[1:-1]] == [f"X-{number}" for number in range(1000)]
    assert (got.headers[-1], got.body) == (("Content-Length", "2"), b"ok")


def test_too_many_response_headers(client: Client, serve: StartServer) -> None:
    many = b"".join(b"X-%d: y\r\n" % number for number in range(MAX_HEADERS + 1))
    with pytest.raises(ConnectionLost):
        client.send(serve(b"HTTP/1.1 200 OK\r\n" + many + b"\r\n"))


def test_compressed_body(client: Client, serve: StartServer) -> None:
    got = client.send(serve(b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: 3\r\n\r\nabc"))
    assert got.body == b"abc"


@pytest.mark.parametrize("status", [301, 302, 307])
def test_redirects_are_not_followed(client: Client, serve: StartServer, status: int) -> None:
    server = serve(b"HTTP/1.1 %d X\r\nLocation: /other\r\nContent-Length: 0\r\n\r\n" % status, OK)
    assert client.send(server).status == status
    assert len(server.requests) == 1


def test_connection_refused(client: Client) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    with pytest.raises(NotSent):
        client.send(f"http://127.0.0.1:{port}")
    with pytest.raises(NotSent):
        client.send("http://no-such-host.invalid:80")


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "GET"])
def test_no_automatic_retry(client: Client, serve: StartServer, method: str) -> None:
    """The server closes a new connection, or one from the pool, without a response."""
    server = serve(None, OK)
    with pytest.raises(ConnectionLost):
        client.send(server, method=method)
    assert len(server.requests) == 1
    server = serve(OK, None, OK)
    client.send(server, method=method)
    with pytest.raises(ConnectionLost):
        client.send(server, method=method)
    assert (len(server.requests), server.connections) == (2, 1)


@pytest.mark.parametrize("timeout", [0.2, 5.0])
def test_dropped_packets(client: Client, timeout: float) -> None:
    with unresponsive_url() as url:
        began = time.monotonic()
        with pytest.raises(NotSent):
            client.send(url, timeout=timeout, connect_timeout=0.1)
        check_duration(time.monotonic() - began, below=1)


def test_connecting_ends_once_there_is_another_primary(client: Client) -> None:
    with unresponsive_url() as url, pytest.raises(NotSent, match="no longer the primary"):
        client.send(url, connect_timeout=2.0, is_gone=lambda: True)


def test_response_timeout(client: Client, serve: StartServer) -> None:
    with pytest.raises(ConnectionLost):
        client.send(serve(b""), timeout=0.2)


def test_timeout_applies_to_each_chunk(client: Client, serve: StartServer) -> None:
    class Slow(io.BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            time.sleep(0.3)
            return super().read(size)

    size = 8 * CHUNK_SIZE
    headers = [("Host", "x"), ("Content-Length", str(size))]
    got = client.send(serve(OK), headers=headers, body=Body(Slow(bytes(size)), size, ""), timeout=2.0)
    assert got.status == 200


@pytest.mark.parametrize("response", [b"garbage\r\n\r\n", b"HTTP/1.1 200 OK\r\nContent-Le"])
def test_invalid_or_incomplete_headers(client: Client, serve: StartServer, response: bytes) -> None:
    with pytest.raises(ConnectionLost):
        client.send(serve(response))


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\na\r\nhalf",
    ],
)
def test_incomplete_response_body(client: Client, serve: StartServer, answer: bytes) -> None:
    with pytest.raises(http.client.HTTPException, match="without sending complete message"):
        client.send(serve(answer))


def test_response_before_end_of_request(client: Client, serve: StartServer) -> None:
    """A server may reject a large body after it has read the headers."""
    listener = socket.create_server(("127.0.0.1", 0))

    def refuse() -> None:
        connection, _ = listener.accept()
        with connection:
            connection.recv(1000)
            connection.sendall(b"HTTP/1.1 413 Too large\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            connection.shutdown(socket.SHUT_WR)
            time.sleep(0.2)

    thread = threading.Thread(target=refuse)
    thread.start()
    size = 50_000_000
    headers = [("Host", "x"), ("Content-Length", str(size))]
    try:
        got = client.send(f"http://127.0.0.1:{listener.getsockname()[1]}", headers=headers, body=in_memory(bytes(size)))
        assert got.status == 413
    finally:
        thread.join()
        listener.close()


def test_connection_reuse(client: Client, serve: StartServer) -> None:
    server = serve(*[OK] * 4)
    client.send(server)
    client.send(server)
    assert server.connections == 1
    client.sleep(MAX_IDLE + 0.2)
    client.send(server)
    assert server.connections == 2


@pytest.mark.parametrize("late_bytes", [len(OK), 1], ids=["all", "body"])
def test_connection_of_a_late_response_is_not_reused(client: Client, serve: StartServer, late_bytes: int) -> None:
    """After a partition, the server may have closed it, and its FIN may still be on the way."""
    server = serve(OK, OK)
    server.late_bytes = late_bytes
    assert client.send(server).body == b"ok"
    server.late_bytes = 0
    client.send(server)
    assert server.connections == 2


def test_connection_is_reused_if_the_visitor_has_left(serve: StartServer) -> None:
    server = serve(OK, OK)
    options: Any = {"headers": [], "body": in_memory(b""), "timeout": 60, "connect_timeout": 60}
    close_resources(http_client.send(OutgoingRequest(url=server.url, method="POST", target="/", **options)))
    assert any(http_client._pool._idle.values())


def test_closed_connection_is_not_reused(client: Client, serve: StartServer) -> None:
    server = serve(OK)
    client.send(server)
    wait_until(lambda: server.closed, "the server has closed it")
    client.sleep(0.1)
    server.answers.append(OK)
    assert client.send(server).status == 200
    assert server.connections == 2


@pytest.mark.parametrize("is_uwsgi", [False, True])
def test_no_reuse_under_uwsgi(
    client: Client, serve: StartServer, monkeypatch: pytest.MonkeyPatch, is_uwsgi: bool
) -> None:
    """uWSGI closes the connection without `Connection: close`, often just after the next request was sent."""
    monkeypatch.setattr(http_client, "IS_UWSGI", is_uwsgi)
    server = serve(OK.replace(b"Connection: keep-alive\r\n", b""), OK)
    client.send(server)
    client.send(server)
    assert server.connections == (2 if is_uwsgi else 1)


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_a_child_process_gets_no_connection(serve: StartServer) -> None:
    Client(is_async=False).send(serve(OK, OK))
    assert any(http_client._pool._idle.values())
    if not (child := os.fork()):
        os._exit(any(http_client._pool._idle.values()))
    assert os.waitpid(child, 0)[1] == 0


def test_request_that_is_given_up(client: Client, serve: StartServer) -> None:
    began = time.monotonic()
    with pytest.raises(ConnectionLost):
        client.send(serve(b"", OK), should_give_up=lambda: time.monotonic() > began + 0.4)
    check_duration(time.monotonic() - began, at_least=0.4, below=30)


def test_upload_that_is_given_up(client: Client) -> None:
    """The server reads nothing. Without the whole body, no view can have started."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        with pytest.raises(NotSent, match="another node"):
            client.send(url, body=in_memory(bytes(30 << 20)), should_give_up=lambda: True)


FINAL_HEAD = b"HTTP/1.1 200 OK\r\nConnection: keep-alive\r\nLitefs-Django-Outcome: final\r\n"
BODIES = [b"Content-Length: 2\r\n\r\nok", b"Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n"]


@pytest.mark.parametrize("body", BODIES, ids=["length", "chunked"])
def test_half_of_a_final_response_is_no_response(client: Client, serve: StartServer, body: bytes) -> None:
    """The first server closes the connection, and the second one stays silent."""
    half = FINAL_HEAD + body[:-1]
    with pytest.raises(ConnectionLost, match="has broken off"):
        client.send(serve(half))
    with pytest.raises(ConnectionLost, match="another node"):
        client.send(serve(half, OK), should_give_up=lambda: True)


@pytest.mark.parametrize("body", BODIES, ids=["length", "chunked"])
def test_a_final_response_arrives_in_parts(client: Client, serve: StartServer, body: bytes) -> None:
    server = serve(FINAL_HEAD + body)
    server.late_bytes = 1
    assert client.send(server).body == b"ok"


STREAMS = [b"Content-Length: 9\r\n\r\nok", b"Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n", b"\r\nok"]


def open_stream(server: Server, should_end: Callable[[], bool]) -> PrimaryResponse:
    options: Any = {"headers": [], "body": in_memory(b""), "timeout": 60, "connect_timeout": 60}
    outgoing = OutgoingRequest(url=server.url, method="GET", target="/", should_end_stream=should_end, **options)
    return http_client.send(outgoing)


@pytest.mark.parametrize("body", STREAMS, ids=["length", "chunked", "until the end"])
def test_a_silent_stream_ends_with_an_error(
    client: Client, serve: StartServer, monkeypatch: pytest.MonkeyPatch, body: bytes
) -> None:
    monkeypatch.setattr(http_response, "_SILENT_AFTER", 0)
    with pytest.raises(ConnectionAbortedError, match="primary is gone"):
        client.send(serve(b"HTTP/1.1 200 OK\r\n" + body, OK), should_end_stream=lambda: True)


def test_a_slow_visitor_gets_what_has_arrived(serve: StartServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_response, "_SILENT_AFTER", 0)
    server = serve(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n", OK)
    is_gone = threading.Event()
    checks = []

    def should_end() -> bool:
        checks.append(is_gone.is_set())
        return checks[-1]

    response = open_stream(server, should_end)
    assert server._open is not None
    server._open.sendall(b"o")
    is_gone.set()
    wait_until(lambda: checks.count(True) > 1, "the stream was checked")
    server._open.sendall(b"k")
    assert not response.body._is_given_up
    assert response.getvalue() == b"ok"


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_the_watch_keeps_no_stream_open(serve: StartServer) -> None:
    server = serve(b"HTTP/1.1 200 OK\r\n\r\nok", OK)
    open_stream(server, lambda: False)
    wait_until(lambda: (gc.collect(), server.closed)[1], "the connection is closed")


def test_slow_response(client: Client, serve: StartServer) -> None:
    server = serve(b"", OK)

    def respond() -> None:
        assert server._open is not None
        server._open.sendall(OK)

    timer = threading.Timer(3 * CHECK_INTERVAL, respond)
    timer.start()
    assert client.send(server).body == b"ok"
    timer.join()


def test_on_connected(serve: StartServer) -> None:
    """It is called before the response, on new and on reused connections."""
    client, connected = Client(is_async=False), list[str]()
    server = serve(OK, None)
    client.send(server, on_connected=lambda: connected.append("new"))
    with pytest.raises(ConnectionLost):
        client.send(server, on_connected=lambda: connected.append("reused"))
    with unresponsive_url() as url, pytest.raises(NotSent):
        client.send(url, connect_timeout=0.1, on_connected=lambda: connected.append("none"))
    assert connected == ["new", "reused"]
