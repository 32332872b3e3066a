from __future__ import annotations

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
from litefs_django.forwarding.wire.signing import HOP
from litefs_django.system import unix_socket
from litefs_django.system.threads import run_in_thread
from tests.support.machine import wait_until

LARGE = b"x" * 3_000_000
Send = Callable[..., Future[tuple[int, str, bytes]]]


class Server(BaseHTTPRequestHandler):
    name = b"server "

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
        elif self.path != "/crash":
            self.respond(503, b"the site's page", (MUST_WAIT, "yes"), ("Retry-After", "2"))


@pytest.fixture
def directory() -> Iterator[Path]:
    with TemporaryDirectory() as name:  # the path of a socket has to be short
        yield Path(name)


@pytest.fixture
def room(directory: Path) -> Iterator[WaitingRoom]:
    with ExitStack() as stack:
        for name, handler in (("server", Server), ("reader", Reader)):
            server = stack.enter_context(ThreadingUnixStreamServer(str(directory / name), handler))
            threading.Thread(target=server.serve_forever, args=[0.01]).start()
            stack.callback(server.shutdown)
        listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(str(directory / "site"))
        listener.listen()
        room = stack.enter_context(closing(WaitingRoom(listener, directory / "server")))
        room.reader = directory / "reader"
        room.open()
        yield room


@pytest.fixture
def send(directory: Path) -> Send:
    def request(path: str, body: bytes, headers: dict[str, str]) -> tuple[int, str, bytes]:
        with closing(HTTPConnection("site")) as connection:
            connection.sock = unix_socket.connect(directory / "site", 30)
            connection.request("POST", path, body, headers)
            response = connection.getresponse()
            return response.status, response.getheader("Retry-After", ""), response.read()

    return lambda path, body=b"text", headers={}: run_in_thread(lambda: request(path, body, headers))


def test_writes_wait_while_reads_are_answered(room: WaitingRoom, send: Send) -> None:
    waiting = [send("/write"), send("/crash"), send("/read", LARGE)]
    wait_until(lambda: room.waiting == 3, "they wait")
    assert send("/read").result() == (200, "", b"reader text")
    room.release(has_server=True)
    assert [each.result()[2] for each in waiting] == [b"server text", b"server text", b"server " + LARGE]


@pytest.mark.parametrize("cause", ["time", "number", "stop"])
def test_refusals(room: WaitingRoom, send: Send, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    if cause != "stop":
        monkeypatch.setattr(waiting_room, *(("MAX_WAIT", 1) if cause == "time" else ("_MAX_WAITING", 0)))
    small, large = send("/write"), send("/write", LARGE)
    if cause == "stop":
        wait_until(lambda: room.waiting == 2, "they wait")
        room.release(has_server=False)
    assert small.result() == (503, "2", b"the site's page")
    assert large.result() == (503, "10", b"Nothing was saved because the server was unavailable. Please try again.\n")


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
