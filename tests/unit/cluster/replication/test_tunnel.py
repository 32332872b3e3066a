"""Forwarded requests through two real relays, under WSGI and ASGI."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest
from asgiref.sync import ThreadSensitiveContext

from litefs_django.cluster.peers.tunnel_socket import NOT_SENT, Tunnel, find_tunnel
from litefs_django.cluster.replication.tunnel import TunnelEntrance, serve_tunnel
from litefs_django.forwarding.wire import http_client
from litefs_django.forwarding.wire.transport import ConnectionLost, NotSent, OutgoingRequest
from litefs_django.system.mutual_tls import TUNNEL
from tests.support.machine import free_ports, wait_until
from tests.support.relays import no_litefs, relays
from tests.unit.forwarding.wire.test_clients import OK, Client, Got, Server, client, empty_pool, in_memory

__all__ = ["client", "empty_pool"]  # fixtures

Send = Callable[..., Got]


@contextmanager
def running_tunnel(run_path: Path, url: str, *, is_relay_down: bool) -> Iterator[None]:
    is_open, stop = threading.Event(), threading.Event()

    async def run() -> None:
        async with relays(no_litefs, services={TUNNEL: partial(serve_tunnel, url, None)}) as both:
            if is_relay_down:
                await both.answering.close()
            both.asking.spares.keep({"web2": 2})
            entrance = TunnelEntrance(run_path, partial(both.asking.spares.take, protocol=TUNNEL))
            entrance.lead_to("web2")
            # Another thread could see the socket before it listens.
            while not (find_tunnel(run_path, "web2") or stop.is_set()):
                await asyncio.sleep(0)
            is_open.set()
            await asyncio.to_thread(stop.wait)
            entrance.lead_to(None)

    ended: Future[None] = Future()
    threading.Thread(target=lambda: ended.set_result(asyncio.run(run()))).start()
    try:
        wait_until(is_open.is_set, "the tunnel is open")
        yield
    finally:
        stop.set()
        ended.result(30)
    assert find_tunnel(run_path, "web2") is None


@pytest.fixture
def through(client: Client, tmp_path: Path) -> Iterator[Callable[..., Send]]:
    """Return a function that opens a tunnel to a server with these answers, or to none, and returns `Client.send`."""
    run_path = tmp_path / ("long" * 30)
    run_path.mkdir()
    with ExitStack() as stack:

        def start(*answers: bytes | None, is_relay_down: bool = False) -> Send:
            url = f"http://127.0.0.1:{free_ports(1)[0]}"
            if answers:
                stack.callback((server := Server(*answers)).close)
                url = server.url
            stack.enter_context(running_tunnel(run_path, url, is_relay_down=is_relay_down))
            return partial(client.send, "https://127.0.0.1:1", tunnel=find_tunnel(run_path, "web2"))

        yield start


def test_more_requests_than_spare_connections(through: Callable[..., Send]) -> None:
    body = bytes(range(256)) * 4000
    closing = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)
    send = through(*[closing] * 4)
    for _ in range(4):
        assert send(body=in_memory(body), headers=[("Host", "x"), ("Content-Length", str(len(body)))]).body == body


@pytest.mark.parametrize("is_relay_down", [False, True])
@pytest.mark.parametrize("size", [0, 1 << 20])
def test_a_request_that_reaches_no_server_is_not_sent(
    through: Callable[..., Send], is_relay_down: bool, size: int
) -> None:
    with pytest.raises(NotSent):
        through(is_relay_down=is_relay_down)(body=in_memory(bytes(size)), headers=[("Content-Length", str(size))])


def test_a_request_without_a_response_may_have_been_processed(through: Callable[..., Send]) -> None:
    with pytest.raises(ConnectionLost):
        through(None)()


def test_a_view_cannot_have_its_request_sent_again(through: Callable[..., Send]) -> None:
    assert through(OK.replace(b"Connection: keep-alive", f"{NOT_SENT}: 1".encode()))().body == b"ok"


def test_a_burst_of_requests_has_no_unknown_outcome(tmp_path: Path) -> None:
    async def send(tunnel: Tunnel | None) -> None:
        options = {"method": "POST", "target": "/", "headers": [], "body": in_memory(b""), "tunnel": tunnel}
        async with ThreadSensitiveContext():
            with pytest.raises(NotSent):
                await http_client.asend(OutgoingRequest(url="http://x", timeout=60, connect_timeout=60, **options))

    async def run() -> None:
        await asyncio.gather(*(send(find_tunnel(tmp_path, "web2")) for _ in range(200)))

    with running_tunnel(tmp_path, "http://127.0.0.1:1", is_relay_down=True):
        asyncio.run(run())
