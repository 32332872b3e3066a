"""LiteFSClient with answers that a healthy LiteFS never gives. Real nodes: tests/cluster."""

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler
from typing import Any

import pytest

from litefs_django.litefs import api
from litefs_django.litefs.api import LiteFSClient, NodeInfo
from litefs_django.litefs.positions import Position
from litefs_django.system.errors import LiteFSApiError
from tests.support.local_server import LocalServer
from tests.support.messages import NO_ANSWER_WITHIN

INFO = (
    b'{"clusterID": "LFSC1", "isPrimary": false, "candidate": true, "path": "/data", "primary": {"hostname": "web1"}}'
)


@contextmanager
def server(answers: dict[str, Any]) -> Iterator[str]:
    """Run an HTTP server in place of LiteFS and yield its URL. An answer is a body or a function of the handler."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            answer = answers[self.path]
            if callable(answer):
                answer(self)
                return
            self.send_response(200)
            self.end_headers()
            self.wfile.write(answer)

    with LocalServer(Handler) as it:
        yield it.url


@pytest.fixture
def answering() -> Iterator[Callable[..., LiteFSClient]]:
    with ExitStack() as servers:

        def start(answers: dict[str, Any], timeout: float = 60.0) -> LiteFSClient:
            return LiteFSClient(servers.enter_context(server(answers)), timeout)

        yield start


Answering = Callable[..., LiteFSClient]


def metrics(*values: float) -> Callable[[BaseHTTPRequestHandler], None]:
    """Answer with a replica's metrics: one lag per request, then the last one."""
    left = list(values)

    def answer(handler: BaseHTTPRequestHandler) -> None:
        handler.send_response(200)
        handler.end_headers()
        lag = left.pop(0) if len(left) > 1 else left[0]
        handler.wfile.write(
            b"# HELP litefs_lag_seconds Lag behind the primary node, in seconds\n"
            b'litefs_db_lag_seconds{db="db.sqlite3"} 5\n'
            b"litefs_is_primary 0\n" + f"litefs_lag_seconds {lag}\n".encode()
        )

    return answer


def dated(seconds: float) -> Callable[[BaseHTTPRequestHandler], None]:
    """Answer as a node whose clock is `seconds` ahead."""

    def answer(handler: BaseHTTPRequestHandler) -> None:
        handler.send_response_only(200)
        handler.send_header("Date", formatdate(time.time() + seconds, usegmt=True))
        handler.end_headers()
        handler.wfile.write(INFO)

    return answer


@pytest.mark.parametrize("ahead", [0.0, 0.5, -42.25, 3600.0])
def test_clock_offset(answering: Answering, ahead: float) -> None:
    client, started = answering({"/info": dated(ahead)}), time.monotonic()
    least, most = client.clock_offset()
    assert least <= ahead <= most
    assert 1 <= most - least <= 1.01 + time.monotonic() - started


def test_clock_offset_without_date(answering: Answering) -> None:
    def answer(handler: BaseHTTPRequestHandler) -> None:
        handler.send_response_only(200)
        handler.end_headers()

    with pytest.raises(LiteFSApiError, match="not from LiteFS"):
        answering({"/info": answer}).clock_offset()


def test_info(answering: Answering) -> None:
    client = answering({"/info": INFO})
    assert client.info() == NodeInfo(is_primary=False, candidate=True, primary="web1", cluster_id="LFSC1", path="/data")


def test_info_without_primary_and_cluster(answering: Answering) -> None:
    info = answering({"/info": INFO.replace(b'"clusterID": "LFSC1", ', b"").replace(b"web1", b"")}).info()
    assert info.primary is None
    assert info.cluster_id is None


@pytest.mark.parametrize("is_candidate", [True, False])
def test_positions(answering: Answering, is_candidate: bool) -> None:
    databases = (
        b'{"db": {"txid": "000000000000000a", "checksum": "8f2a60e1c0d3b4a5"},'
        b' "empty": {"txid": "0000000000000000", "checksum": "0000000000000000"}}'
    )
    candidate = b"true" if is_candidate else b"false"
    store = b'{"candidate": ' + candidate + b', "dbs": ' + databases + b"}"
    client = answering({"/debug/vars": b'{"memstats": {}, "store": ' + store + b"}"})
    positions = {"db": Position(10, "8f2a60e1c0d3b4a5")}
    assert client.positions() == positions
    assert client.candidate_positions() == (positions if is_candidate else None)


@pytest.mark.parametrize(
    ("lags", "expected"),
    [((0.25,), 0.25), ((0.0,), None), ((0.0, 0.002), 0.002), ((1.5e-05,), 1.5e-05), ((-2.0,), -2.0)],
)
def test_constant_lag_of_0_means_never_in_sync(
    answering: Answering, lags: tuple[float, ...], expected: float | None
) -> None:
    assert answering({"/metrics": metrics(*lags)}).lag() == expected


@pytest.mark.parametrize("body", [b"", b"{}", b"[]", b"null", b"<html>", b"\xff", INFO.replace(b"false", b"0")])
def test_foreign_answers(answering: Answering, body: bytes) -> None:
    client = answering(dict.fromkeys(("/info", "/debug/vars", "/metrics"), body))
    for call in (client.info, client.positions, client.lag):
        with pytest.raises(LiteFSApiError, match=rf"{client.base_url}/\S+ sent an answer that"):
            call()


def test_malformed_position(answering: Answering) -> None:
    client = answering({"/debug/vars": b'{"store": {"dbs": {"db": {"txid": "x", "checksum": "y"}}}}'})
    with pytest.raises(LiteFSApiError, match="not from LiteFS"):
        client.positions()


def test_error_status(answering: Answering) -> None:
    client = answering({"/info": lambda handler: handler.send_error(404, "Not Found")})
    with pytest.raises(LiteFSApiError, match=r"/info answered 404 Not Found\. "):
        client.info()


def test_body_too_large(answering: Answering, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api, "MAX_BODY", 1000)
    with pytest.raises(LiteFSApiError, match="/info answered with more than 1000 bytes"):
        answering({"/info": b" " * 1001}).info()


@pytest.mark.parametrize("is_silent", [True, False], ids=["silent", "byte by byte"])
def test_timeout_covers_the_whole_answer(answering: Answering, is_silent: bool) -> None:
    done = threading.Event()

    def answer(handler: BaseHTTPRequestHandler) -> None:
        handler.send_response(200)
        handler.end_headers()
        while not done.wait(0.01):
            if not is_silent:
                handler.wfile.write(b" ")

    client = answering({"/info": answer}, timeout=0.1)
    with pytest.raises(LiteFSApiError, match=rf"/info {NO_ANSWER_WITHIN} 0\.1 s"):
        client.info()
    done.set()


def test_not_an_http_server() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def answer() -> None:
            connection, _ = listener.accept()
            with connection:
                connection.recv(1 << 16)
                connection.sendall(b"SSH-2.0-OpenSSH\r\n")

        thread = threading.Thread(target=answer)
        thread.start()
        with pytest.raises(LiteFSApiError, match="did not answer: SSH"):
            LiteFSClient(f"http://127.0.0.1:{listener.getsockname()[1]}").info()
        thread.join()


def test_connection_refused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    with pytest.raises(LiteFSApiError, match=f"http://127.0.0.1:{port}/info did not answer: Connection refused"):
        LiteFSClient(f"http://127.0.0.1:{port}").info()


def test_node_without_port() -> None:
    with pytest.raises(LiteFSApiError, match="litefs_run is not running"):
        LiteFSClient("http://127.0.0.1:0").info()


def test_unknown_host() -> None:
    with pytest.raises(LiteFSApiError, match=r"http://no-such-host\.invalid:1/info did not answer"):
        LiteFSClient("http://no-such-host.invalid:1").info()


def test_ignores_proxy_settings(answering: Answering, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    assert answering({"/info": INFO}).info().primary == "web1"
