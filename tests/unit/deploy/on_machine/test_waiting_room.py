import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingUnixStreamServer
from tempfile import TemporaryDirectory
from unittest.mock import Mock

import pytest

from litefs_django.cluster.peers.applications import MUST_WAIT
from litefs_django.deploy.on_machine import waiting_room
from litefs_django.deploy.on_machine.waiting_room import WaitingRoom
from litefs_django.deploy.this_site import here
from litefs_django.forwarding.wire.signing import HOP
from litefs_django.ipc import overload
from litefs_django.system import unix_socket
from litefs_django.system.threads import run_in_thread
from tests.support.machine import wait_until

LARGE = b"x" * 3_000_000
Send = Callable[..., Future[tuple[int, str, bytes]]]


class Server(BaseHTTPRequestHandler):
    name = b"server "

    def do_GET(self) -> None:
        if self.path != "/crash":
            self.respond(200, self.name + b"page")

    def do_POST(self) -> None:
        self.respond(200, self.name + self.rfile.read(int(self.headers["Content-Length"])))

    def respond(self, status: int, body: bytes, *headers: tuple[str, str]) -> None:
        self.send_response_only(status)
        for header in headers:
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)


class Reader(Server):
    name = b"reader "

    def do_POST(self) -> None:
        if self.path == "/read":
            super().do_POST()
        elif self.path == "/busy":
            self.respond(503, b"overloaded", (overload.HEADER, "1"))
        elif self.path != "/crash":
            self.respond(503, b"the site's page", (MUST_WAIT, "yes"), ("Retry-After", "2"))

    do_GET = do_POST  # noqa: N815


@pytest.fixture
def directory() -> Iterator[Path]:
    with TemporaryDirectory() as name:  # the path of a socket has to be short
        yield Path(name)


@pytest.fixture
def room(directory: Path) -> Iterator[WaitingRoom]:
    with ExitStack() as stack:
        for name, handler in (("server", Server), ("reader", Reader)):
            server = stack.enter_context(ThreadingUnixStreamServer(str(directory / name), handler))
            server.socket.listen(100)
            threading.Thread(target=server.serve_forever, args=[0.01]).start()
            stack.callback(server.shutdown)
        listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(str(directory / "site"))
        listener.listen(2000)
        room = stack.enter_context(closing(WaitingRoom(listener, directory / "server")))
        room.reader = directory / "reader"
        room.open()
        yield room


@pytest.fixture
def send(directory: Path) -> Send:
    def request(path: str, body: bytes | None, headers: dict[str, str]) -> tuple[int, str, bytes]:
        with closing(HTTPConnection("site")) as connection:
            connection.sock = unix_socket.connect(directory / "site", 30)
            connection.request("GET" if body is None else "POST", path, body, headers)
            response = connection.getresponse()
            return response.status, response.getheader("Retry-After", ""), response.read()

    return lambda path, body=b"text", headers={}: run_in_thread(lambda: request(path, body, headers))


def test_writes_wait_while_reads_are_answered(room: WaitingRoom, send: Send) -> None:
    waiting = [send("/write"), send("/crash"), send("/busy"), send("/read", LARGE), send("/page", None)]
    wait_until(lambda: room.waiting == 5, "they wait")
    assert send("/read").result() == (200, "", b"reader text")
    room.release(has_server=True)
    assert [each.result()[2] for each in waiting] == [*[b"server text"] * 3, b"server " + LARGE, b"server page"]


@pytest.mark.parametrize("cause", ["time", "number", "stop"])
def test_refusals(room: WaitingRoom, send: Send, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    if cause == "time":
        monkeypatch.setattr(waiting_room, "MAX_WAIT", 1)
    if cause == "number":
        room._forms.limit = 0
    small, large = send("/write"), send("/write", LARGE)
    if cause == "stop":
        wait_until(lambda: room.waiting == 2, "they wait")
        room.release(has_server=False)
    assert small.result() == (503, "2", b"the site's page")
    assert large.result() == (503, "10", b"Nothing was saved because the server was unavailable. Please try again.\n")


def test_pages_leave_room_for_forms(room: WaitingRoom, send: Send) -> None:
    room.reader = None
    room._pages.limit = room._forms.limit = 1
    page = send("/page", None)
    wait_until(lambda: room.waiting, "it waits")
    assert send("/page", None).result()[0] == 503
    form = send("/write")
    wait_until(lambda: room.waiting == 2, "the form waits, too")
    room.release(has_server=True)
    assert (page.result()[0], form.result()[0]) == (200, 200)


@pytest.mark.parametrize(("megabytes", "places"), [(100, 1000), (1000, 2000), (16_000, 5000)])
def test_more_pages_wait_with_more_memory(
    room: WaitingRoom, monkeypatch: pytest.MonkeyPatch, megabytes: int, places: int
) -> None:
    monkeypatch.setattr(waiting_room, "free_memory", lambda: megabytes << 20)
    room.release(has_server=False)
    room.open()
    assert room._pages.limit == places


def send_page(directory: Path, stack: ExitStack, path: str = "/page") -> socket.socket:
    connection = stack.enter_context(unix_socket.connect(directory / "site", 60))
    connection.sendall(f"GET {path} HTTP/1.1\r\n\r\n".encode())
    return connection


def test_a_crowd_reaches_the_server_in_turns(
    room: WaitingRoom, send: Send, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There are more pages than the server's socket can queue. A form does not wait behind them."""
    monkeypatch.setattr(waiting_room, "_LONGEST_TURN", 60)
    may_respond = threading.Event()
    monkeypatch.setattr(Server, "do_GET", lambda self: may_respond.wait(60) and self.respond(200, b"page"))
    room.reader = None
    with ExitStack() as stack:
        pages = [send_page(directory, stack) for _ in range(300)]
        stack.callback(may_respond.set)
        form = send("/write")
        wait_until(lambda: room.waiting == len(pages) + 1, "they wait")
        room.release(has_server=True)
        assert form.result()[0] == 200
        may_respond.set()
        assert {read_all(page) for page in pages} == {b"HTTP/1.0 200 OK\r\n\r\npage"}


def test_slow_views_do_not_stop_the_others(room: WaitingRoom, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting_room, "_LONGEST_TURN", 0.2)
    together = threading.Barrier(waiting_room._TURNS + 1, timeout=30)
    monkeypatch.setattr(Server, "do_GET", lambda self: (together.wait(), self.respond(200, b"page")))
    room.reader = None
    with ExitStack() as stack:
        pages = [send_page(directory, stack) for _ in range(together.parties)]
        wait_until(lambda: room.waiting == len(pages), "they wait")
        room.release(has_server=True)
        assert {read_all(page)[-4:] for page in pages} == {b"page"}


def read_all(connection: socket.socket) -> bytes:
    with connection.makefile("rb") as file:
        return file.read()


def test_a_page_that_has_begun_gets_a_first_byte(room: WaitingRoom, directory: Path) -> None:
    """Caddy may repeat a GET that has received nothing."""
    with ExitStack() as stack:
        page = send_page(directory, stack, "/crash")
        wait_until(lambda: room.waiting, "it waits")
        room.release(has_server=True)
        assert read_all(page) == b"H"


@pytest.mark.parametrize(("is_paused", "serving"), [(True, 200), (False, 503)])
def test_health_checks_need_no_reader(
    room: WaitingRoom, send: Send, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_paused: bool, serving: int
) -> None:
    monkeypatch.setattr(here, "PAUSED", tmp_path if is_paused else tmp_path / "missing")
    room.reader = None
    assert send("/litefs/serving?lag=10s", None).result()[0] == serving
    assert send("/litefs/readiness/", None).result()[0] == 503


def test_a_forwarded_write_returns_to_its_sender(room: WaitingRoom, send: Send) -> None:
    """With real nodes: tests/cluster/forwarding/test_holds.py."""
    direct = send("/write", f"\r\n{HOP}: only text".encode())
    wait_until(lambda: room.waiting, "it waits")
    assert send("/write", headers={HOP: "signature"}).result()[0] == 503
    assert send("/write", LARGE, {HOP: "signature"}).result()[0] == 503
    room.release(has_server=True)
    assert direct.result()[0] == 200


def test_reads_wait_if_the_reader_has_died(room: WaitingRoom, send: Send, directory: Path) -> None:
    room.reader = directory / "missing"
    reply = send("/read")
    wait_until(lambda: room.waiting, "it waits")
    room.release(has_server=True)
    assert reply.result()[2] == b"server text"


def test_an_error_ends_only_its_visit(room: WaitingRoom, send: Send, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(waiting_room, "_read_request", Mock(side_effect=ZeroDivisionError))
        with pytest.raises(ConnectionError):
            send("/read").result()
    assert send("/read").result() == (200, "", b"reader text")
