"""Transactions per second through Django: three nodes beside PostgreSQL, a plain file, and a node without replicas.

PostgreSQL (Debian's package) has two standbys, of which one is synchronous. `create` is one INSERT; `atomic` is a block
with a read, an INSERT and an UPDATE. The sides take turns. The load is processes x threads, or clients that send POST
requests to two workers of a server. Each side's rows are counted against the writes that succeeded.

"LiteFS alone" is three nodes with a fixed primary, which have no relays and wait for no standby. They show the limit
that LiteFS itself sets.

- LITEFS_BENCH_SECONDS, LITEFS_BENCH_ROUNDS: the length and the number of each side's turns
- LITEFS_BENCH_LOADS: a part of the loads, for example "1x1 2x32 gunicorn"
- LITEFS_BENCH_LAST_RELEASE=1: adds the last release, on three nodes of its own version
"""

from __future__ import annotations

import http.client
import json
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from tests.benchmarks.commits_site import repeat
from tests.benchmarks.postgresql import postgresql
from tests.benchmarks.sides import RELEASE, add_urls, new_cluster
from tests.released import unpack
from tests.support.applications import web_server
from tests.support.cluster import Cluster
from tests.support.machine import ROOT, free_ports, wait_until
from tests.support.node import Node

SECONDS = float(os.environ.get("LITEFS_BENCH_SECONDS", "3"))
ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "3"))
LOADS = os.environ.get("LITEFS_BENCH_LOADS", "1x1 2x8 2x32 gunicorn uvicorn").split()
CLIENTS = 32

OURS = "three nodes"
UNGROUPED = "without groups"
ALONE = "one node"
POSTGRESQL = "PostgreSQL"
PLAIN = "plain file"
FIXED = "LiteFS alone"
SITE = "tests.benchmarks.commits_site"


class Side:
    """Two processes that write. They import litefs_django from the directory `code`.

    `database` changes keys of the default database. With an ENGINE, the site does not use LiteFS.
    """

    def __init__(self, stack: ExitStack, node: Node, code: Path = ROOT, /, **database: Any) -> None:
        middleware = [] if "ENGINE" in database else ["litefs_django.middleware.LiteFSMiddleware"]
        litefs = node.litefs | {"ENABLED": "ENGINE" not in database}
        node.django = {"ALLOWED_HOSTS": ["127.0.0.1"], "ROOT_URLCONF": SITE, "MIDDLEWARE": middleware, "LITEFS": litefs}
        self._code = code
        path = {"PYTHONPATH": f"{code}:{ROOT}"}
        self._environment = node.variables(**database) | path
        if "postgresql" in database.get("ENGINE", ""):
            # Without a pool, each request would open a connection.
            database["OPTIONS"] = {"pool": {"min_size": CLIENTS}}
        self._servers_environment = node.variables(**database) | path
        command = [sys.executable, "-c", f"from {SITE} import serve_orders; serve_orders()"]
        options: dict[str, Any] = {"env": self._environment, "stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._writers = [
            stack.enter_context(subprocess.Popen(command, cwd=code, text=True, **options)) for _ in range(2)
        ]
        self.pids = [writer.pid for writer in self._writers]
        self._port = 0

    def prepare(self) -> None:
        command = [sys.executable, "-m", "django", "migrate", "--run-syncdb", "-v0"]
        subprocess.run(command, cwd=self._code, env=self._environment, check=True)
        self.ask("prepare")

    def ask(self, order: object, processes: int = 1) -> list[Any]:
        for writer in self._writers[:processes]:
            print(json.dumps(order), file=writer.stdin, flush=True)
        return [json.loads(writer.stdout.readline()) for writer in self._writers[:processes] if writer.stdout]

    @contextmanager
    def serving(self, server: str) -> Iterator[None]:
        (self._port,) = free_ports(1)
        command = web_server(server, f"127.0.0.1:{self._port}", workers=2, threads=CLIENTS // 2)
        command += ["--workers=2"] if server == "uvicorn" else []
        with subprocess.Popen(
            command, cwd=self._code, env=self._servers_environment, stderr=subprocess.DEVNULL
        ) as process:
            try:
                wait_until(self._answers, "the server answers")
                self._post("create", 1.0)
                yield
            finally:
                process.terminate()

    def _answers(self) -> bool:
        with suppress(OSError):
            return bool(self._post("create", 0.05)[0])
        return False

    def _post(self, work: str, seconds: float) -> Any:
        client = threading.local()

        def post() -> None:
            if not hasattr(client, "connection"):
                client.connection = http.client.HTTPConnection("127.0.0.1", self._port)
            try:
                client.connection.request("POST", f"/{work}/")
                with client.connection.getresponse() as response:
                    response.read()
            except OSError:
                client.connection.close()
                raise
            assert response.status == 200, response.status

        return repeat(post, CLIENTS, seconds, lambda: hasattr(client, "connection") and client.connection.close())

    def write(self, work: str, load: str) -> tuple[float, list[float], int]:
        """Return the rate, the durations and the number of errors."""
        (before,) = self.ask("count")
        processes, is_direct, threads = load.partition("x")
        results = self.ask([work, int(threads), SECONDS], int(processes)) if is_direct else [self._post(work, SECONDS)]
        durations = [each for result in results for each in result[0]]
        errors = [each for result in results for each in result[2]]
        assert self.ask("count") == [before + len(durations)], errors[:3]
        return sum(result[1] for result in results) / SECONDS, durations, len(errors)


def run() -> list[dict[str, Any]]:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="litefs-bench-")))
        if (server := stack.enter_context(postgresql(standbys=2))) is None:
            raise SystemExit("PostgreSQL is missing. Install Debian's package postgresql.")
        primary = start_cluster(stack, 3).primary
        alone = start_cluster(stack, 1).primary
        fixed = start_cluster(stack, 3, election="static").primary
        file = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(directory / "plain.sqlite3")}
        file_options = {"init_command": "PRAGMA journal_mode = WAL", "transaction_mode": "IMMEDIATE", "timeout": 20}
        sides = {
            OURS: Side(stack, primary),
            UNGROUPED: Side(stack, primary, OPTIONS={"group_commit": False}),
            ALONE: Side(stack, alone),
            FIXED: Side(stack, fixed),
            POSTGRESQL: Side(stack, primary, **server),
            PLAIN: Side(stack, primary, **file, OPTIONS=file_options),
        }
        if RELEASE:
            released = unpack(RELEASE, directory / "released")
            old_primary = start_cluster(stack, 3, code=released).primary
            sides[RELEASE] = Side(stack, old_primary, released)
            sides[f"{RELEASE} {UNGROUPED}"] = Side(stack, old_primary, released, OPTIONS={"group_commit": False})
            sides[RELEASE].prepare()
        for name in (OURS, ALONE, FIXED, POSTGRESQL, PLAIN):
            sides[name].prepare()
        return [row for load in LOADS for row in _measure(sides, load)]


def start_cluster(stack: ExitStack, count: int, code: Path | None = None, **options: Any) -> Cluster:
    cluster = stack.enter_context(new_cluster(count, tables=False, **options))
    add_urls(cluster)
    if code is not None:
        for node in cluster.nodes:
            node.install(code)
    cluster.start()
    return cluster


def _measure(sides: dict[str, Side], load: str) -> Iterator[dict[str, Any]]:
    sides = {name: side for name, side in sides.items() if name != ALONE or load == "1x1"}
    with ExitStack() as stack:
        if "x" not in load:
            for side in sides.values():
                stack.enter_context(side.serving(load))
        for work in ("create", "atomic"):
            rounds = [{name: side.write(work, load) for name, side in sides.items()} for _ in range(ROUNDS)]
            for name in sides:
                durations = [each for results in rounds for each in results[name][1]]
                yield {
                    "work": work,
                    "load": load,
                    "side": name,
                    "per second": median(results[name][0] for results in rounds),
                    "three nodes / side": median(results[OURS][0] / results[name][0] for results in rounds),
                    "p50 ms": median(durations) * 1000,
                    "p99 ms": quantiles(durations, n=100)[98] * 1000,
                    "errors": sum(results[name][2] for results in rounds),
                }


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    return [
        list(figures[0]),
        *([f"{it:.4g}" if isinstance(it, float) else str(it) for it in row.values()] for row in figures),
    ]
