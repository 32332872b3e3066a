"""Connections from the real Caddy, with the templates of litefs_deploy, to real workers."""

import signal
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.support.machine import wait_until
from tests.system.programs.test_caddy import program, running, write_files
from tests.unit.server.conftest import Server
from tests.unit.server.site import PIECE

__all__ = ["program"]  # a fixture

_CONFIG = """
from litefs_django.server import reuse
reuse._LIFETIME = {}
admission.BURST = keepalive = 600
forwarded_allow_ips = ""  # uvicorn would hide the port
"""


class Site:
    """Connections have no idle time limit, so a busy machine changes no result."""

    def __init__(self, program: str, directory: Path, stack: ExitStack, kind: str, lifetime: float) -> None:
        (directory / "server").mkdir()
        self.server = Server(kind, directory / "server", stack, _CONFIG.format(lifetime))
        self._port = write_files(directory, f"127.0.0.1:{self.server.port}", has_peers=False)[0]
        self._context = ssl.create_default_context(cafile=directory / "litefs-authority.pem")
        caddyfile = directory / "nodes.Caddyfile"
        caddyfile.write_text(caddyfile.read_text().replace("keepalive 500ms", "keepalive 5m"))
        stack.enter_context(running(program, directory))
        log = directory / "log"
        wait_until(lambda: "serving initial configuration" in log.read_text(), "Caddy runs", context=log.read_text)

    def request(self, path: str, method: str = "GET", body: bytes | None = None) -> tuple[int, bytes]:
        with closing(HTTPConnection("site.test")) as connection:
            plain = socket.create_connection(("127.0.0.1", self._port), 30)
            connection.sock = self._context.wrap_socket(plain, server_hostname="site.test")
            connection.request(method, path, body)
            with connection.getresponse() as response:
                return response.status, response.read()

    def reuses(self, method: str = "GET", body: bytes | None = None) -> bool:
        responses = {self.request("/port/", method, body) for _ in range(6)}
        assert {status for status, _ in responses} == {200}
        return len(responses) < 4


Start = Callable[..., Site]


@pytest.fixture
def start(program: str, tmp_path: Path) -> Iterator[Start]:
    with ExitStack() as stack:
        yield lambda kind="wsgi", lifetime=600: Site(program, tmp_path, stack, kind, lifetime)


def test_only_pages_share_connections(start: Start) -> None:
    site = start()
    assert site.reuses()
    assert not site.reuses("GET", b"a body")
    assert not site.reuses("POST", b"a body")
    assert not site.reuses("DELETE")
    assert site.request("/nothing/") == (204, b"")
    assert site.request("/stream/20/") == (200, PIECE * 20)
    assert site.request("/large/20/") == (200, PIECE * 20)


@pytest.mark.exhaustive
def test_connections_have_a_lifetime(start: Start) -> None:
    assert not start(lifetime=0).reuses()


@pytest.mark.parametrize("kind", ["wsgi", "asgi", "gunicorn"])
def test_a_page_that_has_run_is_not_repeated(start: Start, kind: str) -> None:
    site = start(kind)
    assert site.reuses() == (kind == "wsgi")
    assert site.request("/crash/") == (502, b"")
    assert site.request("/")[0] == 200
    assert site.server.count("began crash") == 1


@pytest.mark.exhaustive
def test_work_after_a_response_blocks_no_other_page(start: Start) -> None:
    site = start()
    assert site.request("/afterwards/") == (200, PIECE)
    assert site.request("/port/")[0] == 200
    site.server.open_gate()
    site.server.process.terminate()
    site.server.process.wait()
    assert site.server.count("began port") == 1


@pytest.mark.exhaustive
def test_each_page_runs_once_while_workers_are_replaced(start: Start) -> None:
    site = start()
    stop = threading.Event()

    def visit() -> list[int]:
        statuses = []
        while not stop.is_set():
            statuses.append(site.request("/port/")[0])
        return statuses

    def replace_worker() -> None:
        site.server.wait_for_events("began port", site.server.count("began port") + 20)
        worker = site.server.worker
        site.server.process.send_signal(signal.SIGHUP)
        site.server.wait_for(lambda: not worker.is_running(), "the old worker has ended")

    with ThreadPoolExecutor(3) as threads:
        visitors = [threads.submit(visit) for _ in range(3)]
        try:
            replace_worker()
            replace_worker()
        finally:
            stop.set()
    statuses = [status for visitor in visitors for status in visitor.result()]
    assert statuses == [200] * site.server.count("began port")
