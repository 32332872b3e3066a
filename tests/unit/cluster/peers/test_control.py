import socket
import threading
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from litefs_django.cluster.peers.control import ControlServer, ProgressCallback, ask
from litefs_django.system import unix_socket


def test_progress_does_not_wait_for_a_slow_client(tmp_path: Path) -> None:
    has_reported = threading.Event()

    def promote(request: Mapping[str, Any], report: ProgressCallback) -> str:
        for _ in range(5000):  # more than the socket's buffer takes
            report("waiting for web2 to catch up")
        has_reported.set()
        return "done"

    def read_slowly(text: str) -> None:
        assert has_reported.wait(4)

    with closing(ControlServer(tmp_path, {"promote": promote})):
        assert ask(tmp_path, "promote", read_slowly, timeout=10) == "done"


@pytest.mark.parametrize("size", [0, 3, 1 << 20])
def test_an_attachment_arrives_whole(tmp_path: Path, size: int) -> None:
    with closing(ControlServer(tmp_path, {"count": lambda request, report: request["attachment"].count(b"\n")})):
        assert ask(tmp_path, "count", timeout=10, attachment=b"\n" * size) == size


@pytest.mark.parametrize("size", [b"4", b"-1", b"99999999999", b'"a"'])
def test_a_wrong_attachment_reaches_no_handler(tmp_path: Path, size: bytes) -> None:
    with (
        closing(ControlServer(tmp_path, {"save": lambda request, report: "saved"})) as server,
        closing(unix_socket.connect(server.path, 10)) as client,
    ):
        client.sendall(b'{"version": 1, "request": "save", "attachment": %s}\nabc' % size)
        client.shutdown(socket.SHUT_WR)
        assert b"request's attachment" in client.recv(1000)
