"""No client of a node's URL connects to a public address without TLS. DNS and the connections are fakes."""

import asyncio
import io
import socket
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from litefs_django.cluster.peers.applications import health_check
from litefs_django.cluster.replication.tunnel import _connect_to_server
from litefs_django.forwarding.wire import http_client
from litefs_django.forwarding.wire.body import Body
from litefs_django.forwarding.wire.transport import NotSent, OutgoingRequest
from litefs_django.server.websocket_tunnel import _open_connection
from litefs_django.system import host_names

PUBLIC = "203.0.113.7"
Client = Callable[[str], object]


def forward(url: str) -> None:
    """Pages, forms, @runs_on_primary and the shared directories all use this client."""
    body = Body.read_from(io.BytesIO(), 0)
    http_client.send(
        OutgoingRequest(url=url, method="GET", target="/", headers=[], body=body, timeout=60, connect_timeout=60)
    )


def ask_health(url: str) -> None:
    with health_check(url, "liveness", 60):
        pass


def pass_websocket_on(url: str) -> None:
    asyncio.run(_open_connection(url))


def end_tunnel(url: str) -> None:
    asyncio.run(_connect_to_server(url, None))


pytestmark = pytest.mark.parametrize("client", [forward, ask_health, pass_websocket_on, end_tunnel])


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The addresses of each name."""
    addresses: list[str] = []
    monkeypatch.setattr(socket, "getaddrinfo", lambda *args, **kwargs: [(0, 0, 0, "", (one, 0)) for one in addresses])
    for name, value in {"_answers": {}, "_lookups": {}, "_LOOKUP_TIMEOUT": 60.0}.items():
        monkeypatch.setattr(host_names, name, value)
    return addresses


@pytest.fixture
def tried(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The hosts of all attempts to connect. Each is refused."""
    hosts: list[str] = []

    def refuse(host: str) -> None:
        if host != "127.0.0.1":  # a thread of an earlier test may still ask its node
            hosts.append(host)
        raise ConnectionRefusedError("refused")

    monkeypatch.setattr(socket, "create_connection", lambda address, timeout: refuse(address[0]))
    monkeypatch.setattr(asyncio.BaseEventLoop, "create_connection", lambda loop, make, host, port, **tls: refuse(host))
    return hosts


@pytest.mark.parametrize("host", [PUBLIC, "web1"])
def test_a_public_address_is_refused(client: Client, host: str, answers: list[str], tried: list[str]) -> None:
    answers.append(PUBLIC)
    with pytest.raises((NotSent, OSError), match=f"{PUBLIC} is a public address"):
        client(f"http://{host}:8000")
    assert tried == []


def test_a_name_gets_a_public_address(client: Client, answers: list[str], tried: list[str]) -> None:
    answers += ["2001:db8::7", "100.64.0.1", "fd00::1"]
    with pytest.raises((NotSent, OSError), match="refused"):
        client("http://web1:8000")
    answers[:] = [PUBLIC]
    with pytest.raises((NotSent, OSError), match=PUBLIC):
        client("http://web1:8000")
    assert tried == ["100.64.0.1", "fd00::1"]


def test_tls_goes_anywhere(client: Client, tried: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("litefs_django.conf.site_conf.get_settings", lambda: Mock(secrets=()))
    with pytest.raises((NotSent, OSError), match="refused"):
        client(f"https://{PUBLIC}:8000")
    assert tried == [PUBLIC]
