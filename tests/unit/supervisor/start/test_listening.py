import socket
from unittest.mock import MagicMock, Mock

import pytest

from litefs_django.conf.parse import parse_settings
from litefs_django.supervisor.start import listening
from litefs_django.system.errors import SupervisorError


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
