"""Both HTTP clients wait beyond their timeout only while the server answers health checks."""

import asyncio
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from math import inf
from types import SimpleNamespace

import pytest
from django.test import RequestFactory

from litefs_django.forwarding.original_request import keep_original
from litefs_django.forwarding.wire import http_client, http_response, slow_responses
from litefs_django.forwarding.wire.slow_responses import Extension
from litefs_django.forwarding.wire.transport import ConnectionLost, OutgoingRequest, close_resources
from tests.support.machine import unresponsive_url, wait_until

TIMEOUT = 0.5


@contextmanager
def slow_server(health: int | None) -> Iterator[str]:
    """Yield the URL. `health` is the status of health checks; with None, they hang."""
    ended = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if health is None:
                ended.wait()
            else:
                self.answer(health)

        def do_POST(self) -> None:
            if not ended.wait(2 * TIMEOUT):
                self.answer(204)

        def answer(self, status: int) -> None:
            self.send_response_only(status)
            with suppress(OSError):  # the client has given up
                self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            ended.set()
            server.shutdown()


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("health", "is_served"),
    [(200, True), (None, False), (502, False)],
    ids=["alive", "frozen", "only its proxy is alive"],
)
def test_slow_view(monkeypatch: pytest.MonkeyPatch, is_async: bool, health: int | None, is_served: bool) -> None:
    monkeypatch.setattr(http_response, "CHECK_INTERVAL", 0.01)
    monkeypatch.setattr(slow_responses, "_SILENCE", 3 * TIMEOUT)
    with slow_server(health) as url:
        outgoing = OutgoingRequest(
            url=url,
            method="POST",
            target="/",
            headers=[("Host", "web1")],
            body=keep_original(RequestFactory().get("/")).body(),
            timeout=TIMEOUT,
            connect_timeout=TIMEOUT,
            extension=Extension(url, None, 4 * TIMEOUT),
        )
        with nullcontext() if is_served else pytest.raises(ConnectionLost):
            response = asyncio.run(http_client.asend(outgoing)) if is_async else http_client.send(outgoing)
            close_resources(response)
            assert response.status_code == 204


@pytest.mark.parametrize("patience", [0, 60])
@pytest.mark.parametrize("alive_for", [0, 17, 31, 50, 200])
def test_a_higher_timeout_never_shortens_the_wait(
    monkeypatch: pytest.MonkeyPatch, alive_for: float, patience: float
) -> None:
    monkeypatch.setattr(Extension, "last_deadline", -inf)

    def wait(timeout: float) -> float:
        """Return the seconds after which the request gives up, with a fake clock."""
        now = 0.0

        def ask(*args: object) -> None:
            if now < alive_for:
                probe.answered_at = now

        probe = SimpleNamespace(answered_at=-inf, start=ask)
        monkeypatch.setattr(slow_responses, "_get_probe", lambda url: probe)
        monkeypatch.setattr(slow_responses, "time", SimpleNamespace(monotonic=lambda: now))
        extension = Extension("http://127.0.0.1", None, timeout, lambda: patience)
        deadline = timeout
        while now < deadline:
            now += 0.25
            deadline += extension(deadline - now)
        return now

    waits = [wait(timeout) for timeout in range(20, 100)]
    assert waits == sorted(waits)
    assert max(alive_for, patience) <= waits[0] <= alive_for + max(patience, 20)


def test_an_answer_and_a_refused_connection_are_reactions() -> None:
    with slow_server(200) as url:
        wait_until(partial(slow_responses.has_reacted, url, None, time.monotonic()), "it has answered")
    wait_until(partial(slow_responses.has_reacted, url, None, time.monotonic()), "it has refused")
    with slow_server(None) as url:
        assert not slow_responses.has_reacted(url, None, time.monotonic())


def test_a_machine_reacts_without_its_server() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        wait_until(partial(slow_responses._has_machine_reacted, url, None, time.monotonic()), "it has accepted")
    wait_until(partial(slow_responses._has_machine_reacted, url, None, time.monotonic()), "it has refused")
    with unresponsive_url() as url:
        assert not slow_responses._has_machine_reacted(url, None, time.monotonic())


@pytest.mark.parametrize(
    ("gone_at", "machine_until", "server_until", "end"),
    [(10, 0, 0, 12), (10, inf, 0, 40), (10, inf, 50, 80), (10, 50, 50, 52), (90, 0, 0, 92)],
    ids=["power cut", "frozen server", "long download", "power cut in a download", "short network failure"],
)
def test_the_end_of_a_stream(
    monkeypatch: pytest.MonkeyPatch, gone_at: float, machine_until: float, server_until: float, end: float
) -> None:
    now = 0.0
    monkeypatch.setattr(slow_responses, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(slow_responses, "is_gone", lambda name: now >= gone_at)
    monkeypatch.setattr(slow_responses, "_has_machine_reacted", lambda *args: now <= machine_until)
    monkeypatch.setattr(slow_responses, "has_reacted", lambda *args: now <= server_until)
    should_end = slow_responses.OldStreamTimeout("web2", "http://web2", None)
    while not should_end():
        now += 1
    assert now == end
