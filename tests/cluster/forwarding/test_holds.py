"""After a long migration, a replica's server runs while the primary has only its waiting room."""

import select
import socket
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from socketserver import BaseRequestHandler
from tempfile import TemporaryDirectory

import pytest

from litefs_django.cluster.peers.certificates import issue_for_https
from litefs_django.deploy.on_machine.waiting_room import WaitingRoom
from litefs_django.system import unix_socket
from tests.support.cluster import Cluster
from tests.support.fixtures import Serve
from tests.support.local_server import LocalServer
from tests.support.machine import SECRET
from tests.support.pages import add_author, authors, ran_on

PAGES = 100  # more than a worker runs at once
TIMEOUT = 10  # a new server on a busy machine has to respond to all of them in this time
# The tunnel would lead past the proxy. Prints a line for each attempt after FORWARDING_TIMEOUT.
CONFIG = f"""
import os
from litefs_django.forwarding import attempt, waiting
attempt.MAX_TUNNELED = -1
next_pause = waiting.Wait.next_pause
def report(wait):
    if wait.waited > {TIMEOUT}:
        os.write(1, b"still held\\n")
    return next_pause(wait)
waiting.Wait.next_pause = report
"""


@pytest.fixture
def directory() -> Iterator[Path]:
    with TemporaryDirectory() as name:  # the path of a socket has to be short
        yield Path(name)


def https_proxy(directory: Path) -> LocalServer:
    """Return a server that leads to the socket "site", as a machine's Caddy does."""
    (directory / "node.pem").write_text(issue_for_https("primary", (SECRET,), "localhost").key_and_certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "node.pem")

    class Handler(BaseRequestHandler):
        def handle(self) -> None:
            with (
                suppress(OSError),
                context.wrap_socket(self.request, server_side=True) as client,
                unix_socket.connect(directory / "site", 30) as server,
            ):
                while True:
                    source, *_ = select.select([server, client], [], [])[0]
                    data = source.recv(1 << 16)
                    if not data:
                        return
                    (server if source is client else client).sendall(data)

    return LocalServer(Handler)


@pytest.mark.slow
@pytest.mark.parametrize("worker", ["wsgi", pytest.param("asgi", marks=pytest.mark.exhaustive)])
def test_a_replica_holds_requests_beyond_its_timeout(
    cluster: Cluster, serve: Serve, directory: Path, worker: str
) -> None:
    primary, replica = cluster.primary, cluster.replica
    names = [f"name{number:02}" for number in range(20)]
    (directory / "config.py").write_text(CONFIG)
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(str(directory / "site"))
        listener.listen(1000)
        room = stack.enter_context(closing(WaitingRoom(listener, directory / "server")))
        room.open()
        url = stack.enter_context(https_proxy(directory)).url.replace("http://127.0.0.1", "https://localhost")
        options = [f"--config={directory}/config.py"]
        reads = ["/authors/", "/ping/"]
        serve(worker, replica, options=options, urls={primary: url}, FORWARDING_TIMEOUT=TIMEOUT, READS=reads)
        threads = stack.enter_context(ThreadPoolExecutor(PAGES + len(names) + 1))
        replies = [threads.submit(replica.fetch, "GET", "/who/") for _ in range(PAGES)]
        replies += [threads.submit(add_author, replica, name) for name in names]
        replies.append(threads.submit(replica.fetch, "POST", "/swallow/", bytes(3_000_000)))
        replica.wait_for_line("still held")
        assert authors(replica) == []

        # The server takes over the socket.
        serve(worker, primary, options=[f"--bind=unix:{directory}/server"])
        (directory / "server").replace(directory / "site")
        assert {ran_on(reply.result()) for reply in replies} == {primary.name}
    assert authors(primary) == names
