"""Refusals, streams, slow visitors and forwarded writes, through the real Caddy with the templates of litefs_deploy."""

import asyncio
import io
import json
import os
import queue
import re
import resource
import shutil
import signal
import socket
import ssl
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http.client import HTTPConnection, HTTPResponse, IncompleteRead
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.cluster.peers import applications, repeated_checks
from litefs_django.cluster.peers.certificates import issue_for_https
from litefs_django.forwarding.wire import file_responses, http_client
from litefs_django.forwarding.wire.body import Body
from litefs_django.forwarding.wire.signing import HOP
from litefs_django.forwarding.wire.transport import NotSent, OutgoingRequest
from litefs_django.server import guard
from tests.support.local_server import LocalServer
from tests.support.machine import free_ports, wait_until
from tests.system.programs.test_caddy import grant_lease, program, running, write_files
from tests.unit.forwarding.wire.test_clients import empty_pool

__all__ = ["empty_pool", "program"]  # fixtures

IDENTITY = issue_for_https("web2", ("secret",))
STREAMS = {"/events": "text/event-stream", "/rows": "text/html"}


class Server(BaseHTTPRequestHandler):
    machine: Machine

    def do_GET(self) -> None:
        if self.path == "/socket":
            self.wfile.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
            self.wfile.write(self.rfile.readline())
        elif self.path == "/broken":
            self.wfile.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n")
        elif self.path in STREAMS:
            self.wfile.write(f"HTTP/1.0 200 OK\r\nContent-Type: {STREAMS[self.path]}\r\n\r\nfirst\n".encode())
            self.wfile.write(self.machine.last_lines.get(timeout=60))
        elif self.path == "/litefs/readiness":
            self.machine.checks += 1
            self.wfile.write(b"HTTP/1.0 %d -\r\n\r\n" % self.machine.readiness)
        else:
            self.machine.last_target = self.path
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\nown")

    def do_POST(self) -> None:
        assert "Expect" not in self.headers
        self.machine.waited = self.headers["Litefs-Waited"]
        if body := self.rfile.read(int(self.headers["Content-Length"])):
            self.machine.bodies.append(body)
        if body != b"crash":
            status = b"503 Service Unavailable\r\nRetry-After: 7" if body == b"busy" else b"200 OK"
            self.wfile.write(b"HTTP/1.0 %s\r\n\r\n%s" % (status, body))


class Machine:
    """Its peer is ready, and responds with "peer"."""

    def __init__(self, program: str, directory: Path, stack: ExitStack) -> None:
        self.program, self.directory, self.stack = program, directory, stack
        self.readiness, self.checks = 200, 0
        self.bodies: list[bytes] = []
        self.waited: str | None = None
        self.last_target = ""
        self.last_lines: queue.Queue[bytes] = queue.Queue()
        server = stack.enter_context(LocalServer(type("Server", (Server,), {"machine": self})))
        self.public, self.plain, self.own, other = write_files(directory, server.url, has_peers=True)
        certificate = directory / "litefs-node.pem"
        peer = f"https://:{other} {{\ntls {certificate} {certificate}\nrespond peer\n}}\n"
        self.other = other
        self.replace("import public", f"{peer}import public")

    def replace(self, old: str, new: str) -> None:
        paths = [path for path in self.directory.glob("*Caddyfile") if old in path.read_text()]
        assert paths
        for path in paths:
            path.write_text(path.read_text().replace(old, new))

    def be_own_peer(self) -> None:
        """Let the long way lead to a real port for nodes. The lease counts only there."""
        path = self.directory / "public.Caddyfile"
        path.write_text(path.read_text().replace(f":{self.other}", f":{self.own}").replace("/seconds", "/none"))

    def start(self) -> subprocess.Popen[bytes]:
        process, log = self.stack.enter_context(running(self.program, self.directory)), self.directory / "log"
        wait_until(lambda: "serving initial configuration" in log.read_text(), "Caddy runs", context=log.read_text)
        return process

    def connect(self) -> ssl.SSLSocket:
        context = ssl.create_default_context(cafile=self.directory / "litefs-authority.pem")
        plain = socket.create_connection(("127.0.0.1", self.public), 30)
        return self.stack.enter_context(context.wrap_socket(plain, server_hostname="site.test"))

    @contextmanager
    def request(self, path: str = "/", body: bytes | None = None) -> Iterator[HTTPResponse]:
        with closing(HTTPConnection("site.test")) as connection:
            connection.sock = self.connect()
            connection.request("POST" if body else "GET", path, body, {"Accept-Encoding": "gzip, zstd"})
            with connection.getresponse() as response:
                yield response

    def page(self, path: str = "/") -> bytes:
        with self.request(path) as response:
            return response.read()

    def forward(self, body: bytes, timeout: float = 30, runner: asyncio.Runner | None = None) -> bytes:
        outgoing = OutgoingRequest(
            url=f"https://localhost:{self.own}",
            method="POST",
            target="/",
            headers=[("Host", "site.test"), ("Content-Length", str(len(body))), (HOP, "signed")],
            body=Body(io.BytesIO(body), len(body), ""),
            timeout=timeout,
            withholds_body=True,
            connect_timeout=timeout,
            identity=IDENTITY,
        )
        return runner.run(send_async(outgoing)) if runner else b"".join(http_client.send(outgoing))


async def send_async(outgoing: OutgoingRequest) -> bytes:
    response = await http_client.asend(outgoing)
    file_responses.read_while_sending(response)
    return b"".join([chunk async for chunk in response])


@pytest.fixture
def machine(program: str, tmp_path: Path) -> Iterator[Machine]:
    with ExitStack() as stack:
        yield Machine(program, tmp_path, stack)


def test_lease_keeps_visitors_on_the_machine(machine: Machine) -> None:
    paths = ("/", "/static/css/a.css")
    machine.start()
    wait_until(lambda: machine.page() == b"peer", "Caddy passes visitors on")
    grant_lease(machine.directory)
    assert [machine.page(path) for path in paths] == [b"own", b"current/static/css/a.css"]
    shutil.rmtree(machine.directory / "seconds")
    assert [machine.page(path) for path in paths] == [b"peer", b"peer"]


def test_other_machines_get_the_last_result(machine: Machine) -> None:
    def ask(headers: dict[str, str]) -> int:
        with closing(applications.new_connection(f"https://localhost:{machine.own}", IDENTITY)) as connection:
            connection.timeout = 30
            connection.request("GET", "/litefs/readiness", headers=headers)
            with connection.getresponse() as response:
                return response.status

    seconds = machine.directory / "seconds"
    seconds.mkdir()
    (seconds / str(int(time.time()) - 1)).touch()  # of a prober that has died
    machine.be_own_peer()
    machine.start()
    wait_until(lambda: '"status_code":503' in (machine.directory / "log").read_text(), "Caddy's own check fails")
    for second in range(int(time.time()), int(time.time()) + 600):
        (seconds / str(second)).touch()
    assert ask({"Litefs-Django-Last-Result": "1"}) == 200
    assert machine.checks == 0
    machine.readiness = 418
    assert ask({}) == 418
    shutil.rmtree(seconds)
    assert ask({"Litefs-Django-Last-Result": "1"}) == 418


@pytest.mark.exhaustive
def test_repeated_checks_share_a_connection(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    connect = Mock(wraps=applications.new_connection)
    monkeypatch.setattr(repeated_checks, "new_connection", connect)
    checks = repeated_checks.RepeatedChecks(f"https://localhost:{machine.own}", IDENTITY, should_check_port=True)
    caddy = machine.start()
    assert [checks.ask(name, 30).status for name in ("liveness", "generation", "liveness")] == [200, 404, 200]
    assert connect.call_count == 1

    caddy.kill()
    caddy.wait()
    caddy = machine.start()
    assert checks.ask("liveness", 30).content == b"own"
    assert checks.ask("generation", 30).status == 404
    assert connect.call_count == 2

    # Caddy would still answer on the open connection.
    resource.prlimit(caddy.pid, resource.RLIMIT_NOFILE, (0, 0))
    with pytest.raises(TimeoutError):
        checks.ask("generation", 0.2)


@pytest.mark.parametrize("state", ["short way", "ready", "migrating"])
def test_responses(machine: Machine, state: str) -> None:
    if state == "short way":
        grant_lease(machine.directory)
    if state == "migrating":
        machine.readiness = 503
        machine.replace("respond peer", "respond 503")
    if state == "ready":
        machine.be_own_peer()
    machine.start()
    wait_until(lambda: machine.page() == b"own", "Caddy has checked the peer")
    if state == "ready":
        wait_until(lambda: machine.checks > 1, "Caddy has the result of a check")
    for _ in range(3):
        with machine.request(body=b"busy") as response:
            assert (response.status, response.getheader("Retry-After"), response.read()) == (503, "7", b"busy")
    # This one may have been saved, so Caddy neither repeats it nor invites the visitor to.
    with machine.request(body=b"crash") as response:
        assert (response.status, response.getheader("Retry-After"), response.read()) == (502, None, b"")
    assert machine.bodies == [b"busy"] * 3 + [b"crash"]
    for path in STREAMS:
        with machine.request(path) as response:
            assert response.readline() == b"first\n"
            machine.last_lines.put(b"last\n")
            assert response.read() == b"last\n"


def test_a_page_is_sent_to_another_machine_once(machine: Machine) -> None:
    """The other machine breaks its connection after the page has arrived, as it does if it reboots."""
    machine.replace("respond peer", "log\nroute {\nabort /charge\nrespond peer\n}")
    machine.start()
    wait_until(lambda: machine.page() == b"peer", "Caddy passes visitors on")
    with machine.request("/charge") as response:
        assert response.status == 502
    assert machine.page("/last") == b"peer"
    log = machine.directory / "log"
    wait_until(lambda: '"/last"' in log.read_text(), "the log is complete")
    arrivals = [line for line in log.read_text().splitlines() if "http.log.access" in line and '"/charge"' in line]
    assert len(arrivals) == 1


def test_the_public_file_fits_the_other_file_of_the_last_release(machine: Machine) -> None:
    """A rollback loads the two together. Caddy would not start without one of these snippets."""
    text = (machine.directory / "public.Caddyfile").read_text()
    imported = set(re.findall(r"^\s*import (\w+)$", text, re.MULTILINE))
    own = set(re.findall(r"^\((\w+)\) {", text, re.MULTILINE))
    assert imported - own <= {"to_node", "to_server", "server_headers", "static_files"}


def test_the_long_way_keeps_the_target_and_a_web_socket(machine: Machine) -> None:
    machine.be_own_peer()
    machine.start()
    wait_until(lambda: machine.checks > 1, "Caddy has the result of a check")
    target = "/a%20page/?q=1&r=%20"
    assert (machine.page(target), machine.last_target) == (b"own", target)
    web_socket = machine.connect()
    web_socket.sendall(b"GET /socket HTTP/1.1\r\nHost: site.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
    assert web_socket.recv(1000).startswith(b"HTTP/1.1 101")
    web_socket.sendall(b"echo\n")
    assert web_socket.recv(1000) == b"echo\n"


@pytest.mark.parametrize("way", ["short", "long"])
def test_a_broken_download_is_an_error(machine: Machine, way: str) -> None:
    grant_lease(machine.directory)
    if way == "long":
        machine.be_own_peer()
    machine.start()
    # Caddy may close the connection before it has passed the head on.
    with pytest.raises((IncompleteRead, ConnectionError)):
        machine.page("/broken")


def test_a_retried_post_keeps_its_body(machine: Machine) -> None:
    """The first peer refuses the connection. Of the templates' proxies, only that for challenges retries."""
    public = machine.directory / "public.Caddyfile"
    peers = f"localhost:{free_ports(1)[0]} localhost:{machine.own}"
    public.write_text(public.read_text().replace(f"localhost:{machine.other}", peers, 1))
    machine.replace("\t\tabort\n", "\t\timport to_server\n")
    machine.start()
    for _ in range(2):
        with machine.request("/.well-known/acme-challenge/token", b"form") as response:
            assert (response.status, response.read()) == (200, b"form")


def test_each_server_states_limits_that_fit_the_workers(machine: Machine) -> None:
    adapted = subprocess.run([machine.program, "adapt"], cwd=machine.directory, capture_output=True, check=True)
    servers = json.loads(adapted.stdout)["apps"]["http"]["servers"].values()
    own = [server for server in servers if server["listen"] != [f"127.0.0.1:{machine.other}"]]
    assert len(own) == 3
    for server in own:
        assert server["read_idle_timeout"] > guard.UPLOAD_TIMEOUT * 1e9
        assert server["write_idle_timeout"] == guard.DOWNLOAD_TIMEOUT * 1e9
        assert server.keys() >= {"read_header_timeout", "idle_timeout", "max_header_bytes"}


@pytest.mark.parametrize("way", ["short", "long"])
def test_large_headers(machine: Machine, way: str) -> None:
    grant_lease(machine.directory)
    if way == "long":
        machine.be_own_peer()
    machine.start()
    with closing(HTTPConnection("site.test")) as connection:
        connection.sock = machine.connect()
        connection.request("GET", "/", headers={f"Token-{number}": "x" * 8000 for number in range(50)})
        assert connection.getresponse().read() == b"own"


@pytest.mark.exhaustive
def test_transfers_outlast_the_limits_for_heads_and_idle_connections(machine: Machine) -> None:
    machine.replace("read_header 1m", "read_header 1s")
    machine.replace("\tidle 5m", "\tidle 1s")
    machine.replace("write_idle 10m", "write_idle 500ms")  # a pause of the server does not count
    grant_lease(machine.directory)
    machine.start()
    (upload := machine.connect()).sendall(b"POST / HTTP/1.0\r\nHost: site.test\r\nContent-Length: 4\r\n\r\nsl")
    upgrade = b"GET /socket HTTP/1.1\r\nHost: site.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
    (web_socket := machine.connect()).sendall(upgrade)
    assert web_socket.recv(1000).startswith(b"HTTP/1.1 101")
    with machine.request("/events") as stream, socket.create_connection(("127.0.0.1", machine.plain), 30) as plain:
        (idle := machine.connect()).sendall(b"GET / HTTP/1.1\r\nHost: site.test\r\n\r\n")
        for each in (slow := machine.connect(), plain):
            each.sendall(b"GET / HTTP/1.1\r\n")
        for each in (slow, plain, idle):
            while each.recv(1000):
                pass
        machine.last_lines.put(b"last\n")
        assert stream.read() == b"first\nlast\n"
    web_socket.sendall(b"echo\n")
    assert web_socket.recv(1000) == b"echo\n"
    upload.sendall(b"ow")
    wait_until(lambda: machine.bodies == [b"slow"], "the body has arrived")


@pytest.mark.exhaustive
def test_quick_responses_to_posts_are_whole(machine: Machine) -> None:
    """Go closes a request's body when the response begins. A proxy that then reads its end again cuts the response off.

    Without `read_body_idle`, whose reader remembers the end, a busy Caddy does that to about one in 400.
    """

    def post(is_forwarded: bool) -> set[bytes]:
        with closing(HTTPConnection("site.test")) as connection:
            connection.sock = machine.connect()
            connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)

            def visit(body: bytes) -> bytes:
                connection.request("POST", "/", body)
                return connection.getresponse().read()

            return {(machine.forward if is_forwarded else visit)(b"whole") for _ in range(600)}

    grant_lease(machine.directory)
    machine.start()
    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(post, [True, False] * 2)) == [{b"whole"}] * 4
    assert "incomplete response" not in (machine.directory / "log").read_text()


@pytest.mark.parametrize("is_asgi", [False, True], ids=["wsgi", "asgi"])
def test_forwarded_writes_share_a_connection(machine: Machine, monkeypatch: pytest.MonkeyPatch, is_asgi: bool) -> None:
    monkeypatch.setattr(http_client, "new_connection", connect := Mock(wraps=applications.new_connection))
    monkeypatch.setattr(http_client, "MAX_IDLE", 0)
    caddy = machine.start()
    with asyncio.Runner() as runner:
        forward = partial(machine.forward, runner=runner if is_asgi else None)
        assert [forward(b"1"), forward(b"2"), connect.call_count] == [b"1", b"2", 1]

        caddy.kill()
        caddy.wait()
        caddy = machine.start()
        assert [forward(b"3"), connect.call_count] == [b"3", 2]

        caddy.send_signal(signal.SIGSTOP)
        os.waitpid(caddy.pid, os.WUNTRACED)
        # The first request finds an open connection, and the second one does not.
        for _ in range(2):
            with pytest.raises(NotSent):
                forward(b"never", timeout=0.2)
        caddy.send_signal(signal.SIGCONT)
        assert [forward(b"4"), forward(b"crash")] == [b"4", b""]
    assert machine.bodies == [b"1", b"2", b"3", b"4", b"crash"]


def test_forwarded_pages_share_a_connection(machine: Machine) -> None:
    machine.start()
    with closing(applications.new_connection(f"https://localhost:{machine.own}", IDENTITY)) as connection:
        connection.request("GET", "/", headers={HOP: "signed"})
        with connection.getresponse() as response:
            assert (response.read(), response.will_close) == (b"own", False)
        connection.request("POST", "/", b"5", {HOP: "signed", "Litefs-Waited": "1.5"})
        connection.getresponse().close()
    assert machine.waited == "1.5", "Caddy removes this header only from the requests of visitors"


def test_a_missing_static_file_goes_on_to_the_site(machine: Machine) -> None:
    machine.start()
    target = "/static/made%20on%3Fdemand%25.css?v=1&w=%20"
    assert (machine.page(target), machine.last_target) == (b"own", target)
