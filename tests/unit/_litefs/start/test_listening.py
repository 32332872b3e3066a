from __future__ import annotations

import socket
import threading
from unittest.mock import MagicMock, Mock

import pytest

from litefs_django._litefs.config.parse import parse_settings
from litefs_django._litefs.errors import SupervisorError
from litefs_django._litefs.start import listening


def test_name_with_both_kinds_of_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    """The relay listens on the first address. DNS and the socket are fakes."""
    answers = [(socket.AF_INET6, 0, 0, "", ("::1", 0, 0, 0)), (socket.AF_INET, 0, 0, "", ("127.0.0.1", 0))]
    monkeypatch.setattr(socket, "getaddrinfo", Mock(return_value=answers))
    create_socket = MagicMock()
    monkeypatch.setattr(socket, "socket", create_socket)
    bind = create_socket.return_value.__enter__.return_value.bind
    settings = Mock(relay_host="web1", relay_port=7000)
    listening.wait_for_address(settings, Mock())
    bind.assert_called_with(("::1", 0))
    listening.check_relay_port(settings)
    bind.assert_called_with(("::1", 7000))


def test_relay_port_in_use() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        settings = parse_settings({"NODE": "a", "NODES": {"a": {"ADDRESS": "127.0.0.1", "RELAY_PORT": port}}}, {})
        with pytest.raises(SupervisorError, match=f"cannot listen on 127.0.0.1, port {port}"):
            listening.check_relay_port(settings)
        listening.check_relay_port(parse_settings({"RELAY_PORT": port}, {}))  # an unlisted node takes any port
    assert listening.bind_problem("127.0.0.1", port) is None


@pytest.mark.parametrize(
    "address",
    ["8.8.8.8", "172.32.0.1", "100.128.0.1", "192.169.0.1", "203.0.113.7", "2001:4860:4860::8888", "::ffff:8.8.8.8"],
)
def test_public_address(address: str) -> None:
    assert len(listening.public_addresses(address)) == 1


@pytest.mark.parametrize(
    "address",
    [
        *("10.1.2.3", "172.16.0.1", "172.31.255.255", "192.168.1.1", "127.0.0.1", "169.254.1.1", "100.64.0.1"),
        *("100.127.255.255", "fd00::1", "fe80::1", "::1", "::ffff:10.0.0.1", "localhost"),
    ],
)
def test_private_address(address: str) -> None:
    assert listening.public_addresses(address) == []


@pytest.mark.parametrize("hangs", [False, True])
def test_host_name(monkeypatch: pytest.MonkeyPatch, hangs: bool) -> None:
    """Replace the system's resolver: no name in tests resolves to a public address, or hangs."""
    over = threading.Event()

    def resolve(*args: object, **kwargs: object) -> list[object]:
        if hangs:
            over.wait(60)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("8.8.8.8", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    if hangs:
        monkeypatch.setattr(listening, "_DNS_TIMEOUT", 0.1)
    found = listening.public_addresses("web1.example.com")
    over.set()
    assert list(map(str, found)) == ([] if hangs else ["8.8.8.8"])
