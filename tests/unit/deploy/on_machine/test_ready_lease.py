import socket
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy.on_machine import ready_lease
from litefs_django.deploy.on_machine import server as program
from litefs_django.system import unix_socket
from tests.support.machine import wait_until


class Server:
    """The test answers each check itself."""

    def __init__(self, directory: Path) -> None:
        self.seconds = directory / "seconds"
        self.listener = unix_socket.listen(directory / "socket")
        self.listener.settimeout(30)
        self.exists = True
        self.now = 100.5
        self.lease = ready_lease.ReadyLease(self.seconds, directory / "socket", lambda: self.exists)

    def next_check(self) -> socket.socket:
        self.lease.check()
        connection = self.listener.accept()[0]
        assert connection.recv(1000).startswith(b"GET /litefs/readiness ")
        return connection

    def answer(self, status: int, *expected: int) -> None:
        with self.next_check() as connection:
            connection.sendall(b"HTTP/1.0 %d -\r\n\r\n" % status)
        wait_until(lambda: self.leased() == [*expected], "the lease follows the answer")

    def leased(self) -> list[int]:
        return sorted(int(path.name) for path in self.seconds.glob("*"))


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    server = Server(tmp_path)
    monkeypatch.setattr(ready_lease, "time", Mock(time=lambda: server.now, monotonic=lambda: server.now))
    monkeypatch.setattr(ready_lease, "_PROMPT", 0)
    with server.listener:
        yield server


def test_slow_check_does_not_end_the_lease(server: Server) -> None:
    server.answer(200, 100, 101, 102)
    with server.next_check():
        server.now = 102.5
        server.answer(200, 101, 102, 103, 104)


def test_failed_check_neither_ends_nor_renews_the_lease(server: Server) -> None:
    server.answer(200, 100, 101, 102)
    server.now = 101.0
    server.listener.close()
    server.lease.check()
    assert server.leased() == [100, 101, 102]


def test_lease_ends_after_two_seconds_without_an_answer(server: Server) -> None:
    server.answer(200, 100, 101, 102)
    server.now = 102.6
    with server.next_check():
        assert server.leased() == []


def test_lease_outlasts_a_frozen_prober_by_at_most_two_and_a_half_seconds(server: Server) -> None:
    server.now = 100.25
    server.answer(200, 100, 101)
    server.listener.close()
    for now in (100.75, 101.75):  # a running prober gives a slow server its two seconds
        server.now = now
        server.lease.check()
        assert server.leased() == [100, 101, 102]


def test_lease_ends_with_the_program(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other parts are fakes, so that the stop falls between two checks."""

    def run() -> None:
        server.answer(200, 100, 101, 102)
        server.exists = False

    parts = ("SupervisorConfig", "Changes", "Peers", "Reporter", "WaitingRoom", "serve_status", "_listen")
    for name in (*parts, "logging", "signal", "socket"):
        monkeypatch.setattr(program, name, Mock())
    monkeypatch.setattr(program, "sys", Mock(argv=["server", "run"]))
    monkeypatch.setattr(program, "ServerRunner", Mock(return_value=Mock(run=run)))
    monkeypatch.setattr(program, "ReadyLease", Mock(return_value=Mock(check=server.lease.check)))
    program.main()
    assert server.leased() == []


def test_lease_ends_at_once_if_the_server_is_not_ready_or_has_ended(server: Server) -> None:
    server.answer(200, 100, 101, 102)
    server.answer(503)
    server.answer(200, 100, 101, 102)
    server.exists = False
    server.lease.check()
    assert server.leased() == []
