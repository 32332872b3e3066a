"""Real gunicorn workers with the site of `site.py`, and short limits."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path

import psutil
import pytest

from tests.support.applications import web_server
from tests.support.machine import free_ports, wait_until

THREADS = 4
_CONFIG = f"""
from litefs_django.server import admission
admission.BURST = 0.0
admission.OVERLOAD_TIMEOUT = 1.0
admission._PERIOD = 0.1
from litefs_django.server import buffers, guard, watchdog
buffers._SHARED_MEMORY, buffers._MAX_FILE, buffers._RESERVE_FOR_RESPONSES = 1 << 20, 40 << 20, 0
watchdog._INTERVAL, watchdog._REPORT_EVERY, watchdog.MANY = 0.1, 1, {THREADS}
{{}}
from litefs_django.server import asgi
asgi._CONNECTIONS = 1
graceful_timeout = 1
"""


class Server:
    def __init__(self, kind: str, directory: Path, stack: ExitStack, config: str) -> None:
        self.directory, self._stack = directory, stack
        (self.port,) = free_ports(1)
        (directory / "run").mkdir()
        (directory / "events").touch()
        (directory / "config.py").write_text(_CONFIG.format(config))
        command = [*web_server(kind, f"127.0.0.1:{self.port}", threads=THREADS), f"--config={directory}/config.py"]
        variables = {"DJANGO_SETTINGS_MODULE": "tests.unit.server.site", "SITE_PATH": str(directory)}
        with (directory / "log").open("w") as log:
            self.process = subprocess.Popen(
                command,
                env=os.environ | variables | {"PYTHONPATH": os.pathsep.join(sys.path)},
                stderr=log,
                start_new_session=True,
            )
        stack.callback(self.process.wait)
        stack.callback(self._kill)
        self.wait_for(self._answers, "the server answers")

    def _kill(self) -> None:
        if self.process.returncode is None:
            os.killpg(self.process.pid, signal.SIGKILL)

    def _answers(self) -> bool:
        with suppress(ConnectionError):
            return self.get("/").status == 200
        return False

    @property
    def log(self) -> str:
        return (self.directory / "log").read_text()

    @property
    def worker(self) -> psutil.Process:
        return psutil.Process(int(self.get("/").read().split()[0]))

    def wait_for(self, condition: Callable[[], object], what: str) -> None:
        wait_until(condition, what, context=lambda: self.log)

    def count(self, event: str) -> int:
        return (self.directory / "events").read_text().count(event)

    def wait_for_events(self, event: str, count: int) -> None:
        self.wait_for(lambda: self.count(event) >= count, f"{count} times {event!r}")

    def open_gate(self) -> None:
        (self.directory / "gate").touch()

    def send(self, path: str, method: str = "GET", body: bytes = b"", **headers: object) -> HTTPConnection:
        """Send the head and `body`, without waiting. The connection has a small buffer, like a slow visitor's."""
        connection = self._stack.enter_context(closing(HTTPConnection("localhost")))
        connection.sock = socket.socket()
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        connection.sock.settimeout(30)
        connection.sock.connect(("127.0.0.1", self.port))
        connection.putrequest(method, path)
        for name, value in headers.items():
            connection.putheader(name.replace("_", "-"), str(value))
        connection.endheaders(body)
        return connection

    def response(self, connection: HTTPConnection) -> HTTPResponse:
        return self._stack.enter_context(connection.getresponse())

    def get(self, path: str, **headers: object) -> HTTPResponse:
        return self.response(self.send(path, "GET", b"", **headers))


Start = Callable[[str], Server]


@pytest.fixture(params=["wsgi", "asgi"])
def start(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Start]:
    """A function that starts a server. Its argument is further code for gunicorn's configuration."""
    with ExitStack() as stack:
        yield lambda config: Server(request.param, tmp_path, stack, config)
