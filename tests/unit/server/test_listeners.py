"""The filter with which a stopping worker lets no further handshake begin."""

import socket
from unittest.mock import Mock

import pytest

from litefs_django.server import listeners


def test_only_new_handshakes_stop() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        worker = Mock(sockets=[listener])
        with socket.create_connection(listener.getsockname()) as earlier:
            listeners.stop_handshakes(worker)
            with pytest.raises(TimeoutError):
                socket.create_connection(listener.getsockname(), timeout=0.1)
            earlier.sendall(b"GET")
            with listener.accept()[0] as accepted:
                assert accepted.recv(3) == b"GET"
        listeners.allow_handshakes(worker)
        socket.create_connection(listener.getsockname(), timeout=60).close()


@pytest.mark.parametrize(
    ("bind", "family", "is_stopping", "expected"),
    [
        ("0.0.0.0:8000", socket.AF_INET, True, True),
        pytest.param("0.0.0.0:8000", socket.AF_INET, False, False, id="a reload, or a worker at its max_requests"),
        pytest.param("fd://3", socket.AF_INET, True, False, id="systemd keeps the socket"),
        pytest.param("127.0.0.1:8000", socket.AF_UNIX, True, False, id="a deployed site"),
    ],
)
def test_a_listener_that_outlasts_the_worker_stays_open(
    monkeypatch: pytest.MonkeyPatch, bind: str, family: int, is_stopping: bool, expected: bool
) -> None:
    monkeypatch.setattr(listeners, "site_conf", Mock())
    monkeypatch.setattr(listeners, "NodeFile", lambda path: Mock(is_server_ending=lambda: is_stopping))
    assert listeners.is_last_listener(Mock(cfg=Mock(bind=[bind]), sockets=[Mock(family=family)])) is expected
