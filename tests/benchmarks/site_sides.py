"""The sides of the benchmark `site`: the same three web servers, each time with another database."""

import json
import os
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from http.client import HTTPConnection
from pathlib import Path
from statistics import median
from typing import Any

import psutil

from tests.benchmarks.postgresql import Servers
from tests.benchmarks.sides import new_cluster
from tests.benchmarks.site_visitors import SiteVisitor
from tests.support.applications import web_server
from tests.support.cluster import Cluster
from tests.support.endpoint import Endpoint
from tests.support.machine import ROOT, free_ports
from tests.support.network import Network
from tests.support.node import Node
from tests.support.processes import Processes

SERVERS = 3
SERVER_OPTIONS = ["--threads=16", "--keep-alive=75"]
NODE_OPTIONS: dict[str, Any] = {"server": "wsgi", "server_options": SERVER_OPTIONS, "tables": False}
SETTINGS = "tests.benchmarks.ordinary_site.settings"
DATA = [sys.executable, "-m", "tests.benchmarks.ordinary_site.data"]
WEB_HOST = 1  # of the servers that reach PostgreSQL across the link


class WebServer(Processes, Endpoint):
    """gunicorn without a node, on this machine or on a host of `network`."""

    def __init__(self, directory: Path, database: dict[str, Any], network: Network | None) -> None:
        (self.port,) = free_ports(1)
        self.name = f"web{self.port}"
        super().__init__(directory / f"{self.name}.log")
        self._network = network
        self.prefix = network.prefix(WEB_HOST) if network else []
        self._database = database

    def variables(self) -> dict[str, str]:
        database = json.dumps(self._database)
        return os.environ | {
            "DJANGO_SETTINGS_MODULE": SETTINGS,
            "PYTHONPATH": str(ROOT),
            "LITEFS_BENCH_DATABASE": database,
        }

    def start(self) -> None:
        command = [*self.prefix, *web_server("gunicorn", f"{self.address}:{self.port}"), *SERVER_OPTIONS]
        self.process = self._spawn(command, env=self.variables())

    def is_ready(self) -> bool:
        with suppress(OSError):
            return self.fetch("GET", "/").status == 404
        return False

    def connect(self, timeout: float = 60.0) -> HTTPConnection:
        on_host: AbstractContextManager[None] = self._network.visiting(WEB_HOST) if self._network else nullcontext()
        with on_host:
            return super().connect(timeout)


class Side:
    """Running web servers, and their visitors. `database_pids` are the first processes of database servers."""

    def __init__(
        self, servers: Sequence[Node | WebServer], session_keys: Sequence[str], database_pids: Sequence[int] = ()
    ) -> None:
        self.servers = servers
        self.visitors = [SiteVisitor(number, key, servers) for number, key in enumerate(session_keys)]
        self.unacknowledged: list[str] = []  # the tokens of likes that got an error, and so may exist
        self._database_pids = database_pids

    def processes(self) -> list[psutil.Process]:
        pids = [*(server.pid for server in self.servers), *self._database_pids]
        parents = [psutil.Process(pid) for pid in pids]
        return [process for parent in parents for process in (parent, *parent.children(recursive=True))]

    def megabytes(self) -> float:
        """Return the sum of PSS, which divides each shared page among the processes that use it."""
        total = 0
        for process in self.processes():
            with suppress(psutil.NoSuchProcess):  # such as PostgreSQL's autovacuum
                total += process.memory_full_info().pss
        return total / 1e6

    def warm_up(self) -> None:
        """Let the servers load their templates, and open their connections. The page gives a visitor a CSRF token."""

        def visit_each_server(visitor: SiteVisitor) -> None:
            for visit in (visitor.read_page, visitor.send_form, visitor.write):
                for _ in self.servers:
                    visit()
            visitor.disconnect()

        with ThreadPoolExecutor(len(self.visitors)) as pool:
            list(pool.map(visit_each_server, self.visitors))

    def count_comments(self) -> int:
        return sum(len(visitor.comments) for visitor in self.visitors)

    def check_rows(self) -> int:
        """Check that each server finds each acknowledged write once, and no other. Return their number."""
        comments = Counter(text for visitor in self.visitors for text in visitor.comments)
        likes = Counter(token for visitor in self.visitors for token in visitor.likes)
        for server in self.servers:
            stored = _run_data(server, "read")
            assert Counter(stored["comments"]) == comments, f"{server.name} has other comments."
            assert stored["comment_count"] == comments.total(), f"{server.name} has counted other comments."
            assert Counter(stored["likes"]) - Counter(self.unacknowledged) == likes, f"{server.name} has other likes."
        return comments.total() + likes.total()


def _run_data(server: Node | WebServer, action: str) -> Any:
    command = [*server.prefix, *DATA, action]
    return json.loads(subprocess.run(command, env=server.variables(), stdout=subprocess.PIPE, check=True).stdout)


def start_nodes(cluster: Cluster) -> Side:
    for node in cluster.nodes:
        node.environment["DJANGO_SETTINGS_MODULE"] = SETTINGS
    start_stopped_nodes(cluster)
    session_keys = _run_data(cluster.primary, "fill")
    cluster.wait_equal()
    return Side(cluster.nodes, session_keys)


def start_stopped_nodes(cluster: Cluster) -> None:
    cluster.start("--migrate", "--verbosity=1")


def start_sqlite(stack: ExitStack, directory: Path, servers: int = SERVERS) -> Side:
    database = _sqlite_database(directory / "plain.sqlite3", synchronous="FULL")
    started = _start_servers(stack, directory, database, None, servers)
    return Side(started, _run_data(started[0], "fill"))


def start_bare(stack: ExitStack, **options: Any) -> Side:
    """Start LiteFS on three nodes. All servers use the primary's mount, with Django's backend, and no standby."""
    cluster = stack.enter_context(new_cluster(bare=True, **options))
    cluster.start()
    # LiteFS syncs the WAL.
    database = _sqlite_database(cluster.primary.database(), synchronous="NORMAL")
    servers = _start_servers(stack, cluster.directory, database, None)
    return Side(servers, _run_data(servers[0], "fill"), [node.pid for node in cluster.nodes])


def _sqlite_database(path: Path, *, synchronous: str) -> dict[str, Any]:
    pragmas = f"PRAGMA journal_mode = WAL; PRAGMA synchronous = {synchronous}"
    options = {"init_command": pragmas, "transaction_mode": "IMMEDIATE", "timeout": 60}
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": str(path), "OPTIONS": options}


def start_postgresql(stack: ExitStack, directory: Path, postgresql: Servers, network: Network | None = None) -> Side:
    servers = _start_servers(stack, directory, postgresql.database, network)
    return Side(servers, _run_data(servers[0], "fill"), postgresql.pids)


def _start_servers(
    stack: ExitStack, directory: Path, database: dict[str, Any], network: Network | None, count: int = SERVERS
) -> list[WebServer]:
    servers = [WebServer(directory, database, network) for _ in range(count)]
    for server in servers:
        stack.callback(server.kill_remaining)
        server.start()
    for server in servers:
        server.wait_for(server.is_ready, f"{server.name} answers")
    return servers


def adjust_round_trip(network: Network, seconds: float) -> None:
    """Delay the packets so that a round trip takes this long, including the time that the switch itself needs."""
    delay = seconds
    for _ in range(5):
        network.set_round_trip(delay)
        delay = max(0.0, delay + seconds - measure_round_trip(network))
    network.set_round_trip(delay)


def measure_round_trip(network: Network) -> float:
    """Return the median seconds in which a byte goes to another host and back, through TCP."""
    with ExitStack() as stack:
        with network.visiting(2):
            listener = stack.enter_context(socket.create_server((network.address(2), 0)))
        with network.visiting(1):
            near = stack.enter_context(socket.create_connection(listener.getsockname()))
        far = stack.enter_context(listener.accept()[0])
        times = []
        for _ in range(200):
            began = time.monotonic()
            for sender, receiver in ((near, far), (far, near)):
                sender.sendall(b".")
                receiver.recv(1)
            times.append(time.monotonic() - began)
    return median(times)
