"""How a stopping worker lets no further handshake begin."""

import os
import socket
import subprocess
import sys
from unittest.mock import Mock

import pytest

from litefs_django.server import listeners


@pytest.mark.parametrize("is_half_open", [False, True])
def test_only_new_handshakes_stop(is_half_open: bool) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        # With this option, the kernel finishes a handshake only when data arrives.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 60 * is_half_open)
        with socket.create_connection(listener.getsockname(), timeout=60) as earlier:
            user = os.geteuid()
            os.seteuid(user or 65534)  # root may do more with a socket
            try:
                for _ in range(2):
                    listeners.stop_handshakes(Mock(sockets=[listener]))
            finally:
                os.seteuid(user)
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(listener.getsockname())
            earlier.sendall(b"GET")
            with listener.accept()[0] as accepted:
                assert accepted.recv(3) == b"GET"
                accepted.sendall(b"200")
            assert earlier.recv(3) == b"200"


def test_a_socket_that_gunicorn_takes_from_systemd_stays_open() -> None:
    """The next server would refuse every connection."""
    code = """
from unittest.mock import Mock
from gunicorn import arbiter, config, systemd
settings = config.Config()
settings.set("worker_class", "litefs_django.server.wsgi.Worker")
arbiter.Arbiter(Mock(cfg=settings))
assert systemd.listen_fds() == 1
from litefs_django.server import listeners
listeners.site_conf = listeners.NodeFile = Mock()
print(listeners.is_last_listener(Mock(cfg=Mock(bind=["127.0.0.1:8000"]), sockets=[Mock()])))
"""
    command = ["sh", "-c", 'LISTEN_FDS=1 LISTEN_PID=$$ exec "$@"', "sh", sys.executable, "-c", code]
    assert subprocess.check_output(command, text=True) == "False\n"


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
