"""Two sites in one real Caddy. The first trusts a proxy, and the shop does not."""

import json
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from litefs_django.deploy.layout import SiteLayout
from tests.support.local_server import LocalServer
from tests.support.machine import free_ports, wait_until
from tests.system.programs.test_caddy import PROXY, program, running, write_files, write_site

__all__ = ["program"]  # a fixture


class Server(BaseHTTPRequestHandler):
    name = ""

    def do_GET(self) -> None:
        if self.path == "/socket":
            self.wfile.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
            self.wfile.write(self.rfile.readline())
        else:
            self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{self.name} {self.headers['X-Forwarded-For']}".encode())


class Caddy:
    def __init__(self, program: str, directory: Path, stack: ExitStack) -> None:
        self.program, self.directory, self._stack = program, directory, stack
        first, shop = (
            stack.enter_context(LocalServer(type("Own", (Server,), {"name": it}))) for it in ("first", "shop")
        )
        self.public, self.plain, *_ = write_files(directory, first.url, has_peers=False)
        ports = [self.public, self.plain, *free_ports(1)]
        write_site(directory, SiteLayout("shop"), shop.url, ports, deploy={"domains": ["shop.test"]})
        shared = directory / "Caddyfile"
        shared.write_text(shared.read_text().replace("admin off", f"admin unix/{directory}/admin"))
        stack.enter_context(running(program, directory))
        log = directory / "log"
        wait_until(lambda: "serving initial configuration" in log.read_text(), "Caddy runs", context=log.read_text)

    def connect(self, name: str | None, source: str = "127.0.0.1") -> socket.socket:
        """Without a name, the connection has no TLS."""
        plain = socket.create_connection(("127.0.0.1", self.public if name else self.plain), 30, (source, 0))
        context = ssl._create_unverified_context()
        return self._stack.enter_context(context.wrap_socket(plain, server_hostname=name) if name else plain)

    def get(self, name: str | None, host: str, path: str = "/", source: str = "127.0.0.1") -> tuple[int, str]:
        with closing(HTTPConnection(host)) as connection:
            connection.sock = self.connect(name, source)
            connection.request("GET", path, headers={"X-Forwarded-For": "192.0.2.1", "Referer": "/?hunter2"})
            with connection.getresponse() as response:
                return response.status, response.read().decode()

    def reload(self) -> None:
        subprocess.run([self.program, "reload", "--force"], cwd=self.directory, check=True, capture_output=True)


@pytest.fixture
def caddy(program: str, tmp_path: Path) -> Iterator[Caddy]:
    with ExitStack() as stack:
        yield Caddy(program, tmp_path, stack)


def test_each_site_gets_its_own_requests(caddy: Caddy) -> None:
    for domain, answer in (("site.test", "first 192.0.2.1"), ("shop.test", f"shop {PROXY}")):
        for name in (domain, "127.0.0.1"):  # a client sends no address as a name
            assert caddy.get(name, domain, source=PROXY) == (200, answer)
        assert caddy.get(None, domain, "/litefs/serving", PROXY) == (200, answer)
        assert caddy.get(None, domain)[0] == 308
    assert caddy.get("shop.test", "127.0.0.1", "/litefs/serving")[1].startswith("shop")
    for name in (None, "127.0.0.1", "site.test"):
        assert caddy.get(name, "127.0.0.1", "/litefs/serving")[1].startswith("first")


def test_without_the_first_site_no_unknown_host_is_healthy(caddy: Caddy) -> None:
    for name in ("public", "routes", "proxies", "options", "nodes"):
        (caddy.directory / f"{name}.Caddyfile").unlink()
        caddy.reload()
    assert caddy.get("shop.test", "shop.test")[0] == 200
    assert caddy.get(None, "127.0.0.1", "/litefs/serving")[0] == 421
    assert caddy.get("shop.test", "127.0.0.1", "/")[0] == 421


def test_each_site_has_a_log_without_queries(caddy: Caddy) -> None:
    caddy.get("shop.test", "shop.test", "/litefs/serving")
    caddy.get("shop.test", "shop.test", "/pay?token=hunter2")
    caddy.get("site.test", "site.test", "/a")
    logs = [caddy.directory / f"litefs-{name}.log" for name in ("shop", "site")]
    wait_until(lambda: all(log.read_text() for log in logs), "Caddy has written both")
    assert [json.loads(log.read_text())["request"]["uri"] for log in logs] == ["/pay?", "/a"]
    assert "hunter2" not in "".join(log.read_text() for log in (*logs, caddy.directory / "log"))


def test_a_web_socket_outlasts_the_deploy_of_another_site(caddy: Caddy) -> None:
    web_socket = caddy.connect("shop.test")
    web_socket.sendall(b"GET /socket HTTP/1.1\r\nHost: shop.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
    assert web_socket.recv(1000).startswith(b"HTTP/1.1 101")
    caddy.reload()
    web_socket.sendall(b"echo\n")
    assert web_socket.recv(1000) == b"echo\n"
