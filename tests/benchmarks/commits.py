"""Transactions per second through Django: three nodes beside PostgreSQL, a plain file, and a node without replicas.

PostgreSQL (Debian's package) has two standbys, of which one is synchronous. `create` is one INSERT; `atomic` is a block
with a read, an INSERT and an UPDATE. The sides take turns. The load is processes x threads, or clients that send POST
requests to two workers of a server. Each side's rows are counted against the writes that succeeded.

"LiteFS alone" is three nodes with a fixed primary, which have no relays and wait for no standby. They show the limit
that LiteFS itself sets. The sides named after a commit run the backend of that release on the same three nodes.

- LITEFS_BENCH_SECONDS, LITEFS_BENCH_ROUNDS: the length and the number of each side's turns
- LITEFS_BENCH_LOADS: a part of the loads, for example "1x1 2x32 gunicorn"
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

from tests.benchmarks.postgresql import postgresql
from tests.cluster.run.applications import web_server
from tests.cluster.run.nodes import SupervisedNode, primary_of, raft_nodes, static_nodes
from tests.machine import SECRET, free_ports, fuse_problem, litefs, wait_until
from tests.released import THIRD, unpack

SECONDS = float(os.environ.get("LITEFS_BENCH_SECONDS", "3"))
ROUNDS = int(os.environ.get("LITEFS_BENCH_ROUNDS", "3"))
LOADS = os.environ.get("LITEFS_BENCH_LOADS", "1x1 2x8 2x32 gunicorn uvicorn").split()
CLIENTS = 32

OURS, UNGROUPED, ALONE, POSTGRESQL, PLAIN = "three nodes", "without groups", "one node", "PostgreSQL", "plain file"
FIXED = "LiteFS alone"
ROOT = Path(__file__).parents[2]
SITE = "tests.benchmarks.commits_site"


class Side:
    """Two processes that write, with this environment. They import litefs_django from the directory `code`."""

    def __init__(self, stack: ExitStack, node: SupervisedNode, code: Path = ROOT, /, **environment: str) -> None:
        self._environment = node.environment | {"LITEFS_TEST_LITEFS": node.litefs_json(), **environment}
        self._environment["PYTHONPATH"], self._code = f"{code}:{ROOT}", code
        command = [sys.executable, "-c", f"from {SITE} import serve_orders; serve_orders()"]
        options: dict[str, Any] = {"env": self._environment, "stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._writers = [
            stack.enter_context(subprocess.Popen(command, cwd=code, text=True, **options)) for _ in range(2)
        ]
        self._port = 0
        self.for_servers: dict[str, str] = {}  # further variables

    def prepare(self) -> None:
        subprocess.run(
            [sys.executable, "-m", "django", "migrate", "--run-syncdb", "-v0"], env=self._environment, check=True
        )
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
            command, cwd=self._code, env=self._environment | self.for_servers, stderr=subprocess.DEVNULL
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
        from tests.benchmarks.commits_site import repeat

        client = threading.local()

        def post() -> None:
            client.connection = getattr(client, "connection", None) or http.client.HTTPConnection(
                "127.0.0.1", self._port
            )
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
    if problem := fuse_problem():
        raise SystemExit(problem)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="litefs-bench-")))
        if (server := stack.enter_context(postgresql(standbys=2))) is None:
            raise SystemExit("PostgreSQL is missing. Install Debian's package postgresql.")
        primary, alone = (primary_of(start_nodes(stack, directory / str(count), count)) for count in (3, 1))
        fixed = primary_of(start_nodes(stack, directory / "fixed", 3, elects=False))
        os.environ.update(LITEFS_TEST_LITEFS="{}", LITEFS_TEST_DATABASE="")  # to import the site
        file = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(directory / "plain.sqlite3")}
        file_options = {"init_command": "PRAGMA journal_mode = WAL", "transaction_mode": "IMMEDIATE", "timeout": 20}
        pooled = server | {"OPTIONS": {"pool": {"min_size": CLIENTS}}}
        released = unpack(THIRD, directory / "released")
        sides = {
            OURS: Side(stack, primary),
            UNGROUPED: Side(stack, primary, LITEFS_TEST_OPTIONS='{"group_commit": false}'),
            THIRD: Side(stack, primary, released),
            f"{THIRD} {UNGROUPED}": Side(stack, primary, released, LITEFS_TEST_OPTIONS='{"group_commit": false}'),
            ALONE: Side(stack, alone),
            FIXED: Side(stack, fixed),
            POSTGRESQL: Side(stack, primary, LITEFS_BENCH_DATABASE=json.dumps(server)),
            PLAIN: Side(stack, primary, LITEFS_BENCH_DATABASE=json.dumps(file | {"OPTIONS": file_options})),
        }
        for name in (OURS, ALONE, FIXED, POSTGRESQL, PLAIN):
            sides[name].prepare()
        # Without a pool, each request would open a connection to PostgreSQL.
        sides[POSTGRESQL].for_servers["LITEFS_BENCH_DATABASE"] = json.dumps(pooled)
        return [row for load in LOADS for row in _measure(sides, load)]


def start_nodes(
    stack: ExitStack, directory: Path, count: int, *, elects: bool = True, **settings: Any
) -> list[SupervisedNode]:
    directory.mkdir()
    create = raft_nodes if elects else static_nodes
    nodes = [stack.enter_context(node) for node in create(count, directory, litefs(), SECRET=SECRET, **settings)]
    for node, port in zip(nodes, free_ports(count), strict=True):
        node.litefs["NODES"][node.name]["URL"] = f"http://127.0.0.1:{port}"
    for node in nodes:
        node.environment["DJANGO_SETTINGS_MODULE"] = SITE
        node.start()
    primary = primary_of(nodes)
    primary.wait_for(lambda: count == 1 or not elects or primary.has_standby(), "there is a standby")
    return nodes


def _measure(sides: dict[str, Side], load: str) -> Iterator[dict[str, Any]]:
    sides = {name: side for name, side in sides.items() if name != ALONE or load == "1x1"}
    with ExitStack() as stack:
        for side in sides.values() if "x" not in load else ():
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
