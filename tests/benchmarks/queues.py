"""Background tasks that are lost when the primary changes, and when its machine is lost.

A site on three nodes gets LITEFS_BENCH_TASKS requests for each event. Each request saves a row and starts a task, which
takes 0.15 s and writes another row. Both events happen while a task runs and others wait: up to three planned changes
of the primary, then SIGKILL of all its processes. `never` are saved rows whose task has not run at the end.

Two queues lose tasks: django-tasks-db without the command in docs/howto/tasks.rst, and APScheduler.
LITEFS_BENCH_QUEUES selects queues, separated by "/".
"""

from __future__ import annotations

import http.client
import os
import shlex
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import cycle
from pathlib import Path
from typing import Any

import psutil

from litefs_django._litefs.errors import SupervisorError
from litefs_django._litefs.peers.control import ask
from tests.benchmarks.redis_server import redis_problem, running_redis
from tests.cluster.raft.cluster import query
from tests.cluster.run.applications import web_server
from tests.cluster.run.nodes import SupervisedNode, primary_of, raft_nodes
from tests.machine import free_ports, fuse_problem, litefs, wait_until

TASKS = int(os.environ.get("LITEFS_BENCH_TASKS", "200"))
PATIENCE = 75  # seconds without a finished task after which the others count as lost: more than those in settings.py
SITE = "tests.benchmarks.queues_site"
MANAGE = [sys.executable, "-m", "django"]
WORKERS = {
    "django-tasks-db": [*MANAGE, "litefs_worker"],
    "django-tasks-db, defaults": [*MANAGE, "db_worker"],
    "django-q2": [*MANAGE, "qcluster"],
    "Huey": [*MANAGE, "run_huey", "--workers", "4", "--graceful-signal", "TERM"],
    "Celery": [sys.executable, "-m", "celery", "-A", SITE, "worker", "--concurrency", "2"],
    "APScheduler": [*MANAGE, "scheduler"],
}
QUEUES = [name for name in os.environ.get("LITEFS_BENCH_QUEUES", "").split("/") if name] or list(WORKERS)


def run() -> list[dict[str, Any]]:
    """One line for each queue and event."""
    if problem := fuse_problem() or redis_problem():
        raise SystemExit(problem)
    return [row for queue in QUEUES for row in _measure(queue)]


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    names = ["queue", "event", "saved", "once", "twice", "never"]
    return [names, *([str(row[name]) for name in names] for row in figures)]


def _measure(queue: str) -> Iterator[dict[str, Any]]:
    with _running(queue) as nodes:
        for event, cause in [("planned changes", _change_primary), ("machine lost", _lose_primary)]:
            row = {"queue": queue, "event": event, **_count_tasks(nodes, event, cause)}
            print(row, file=sys.stderr, flush=True)
            yield row


@contextmanager
def _running(queue: str) -> Iterator[list[SupervisedNode]]:
    """Run the site on three nodes, with Redis beside them."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="litefs-bench-")))
        redis = stack.enter_context(running_redis(directory, "--appendonly", "yes"))
        ports = free_ports(3)
        nodes = [stack.enter_context(node) for node in raft_nodes(3, directory, litefs())]
        for node, port in zip(nodes, ports, strict=True):
            nodes[0].litefs["NODES"][node.name]["URL"] = f"http://127.0.0.1:{port}"
            node.environment |= {
                "DJANGO_SETTINGS_MODULE": f"{SITE}.settings",
                "LITEFS_BENCH_QUEUE": queue,
                "LITEFS_BENCH_REDIS": redis,
            }
        for node, port in zip(nodes, ports, strict=True):
            server = web_server("gunicorn", f"127.0.0.1:{port}")
            node.start("--migrate", "--on-primary", shlex.join(WORKERS[queue]), application=server)
        for node in nodes:
            node.wait_for_line("Listening at")
        primary_of(nodes).wait_for_line("primary-1 | ")
        yield nodes


def _count_tasks(
    nodes: Sequence[SupervisedNode], event: str, cause: Callable[[Sequence[SupervisedNode]], None]
) -> dict[str, int]:
    """Send the requests, cause the event after half of them, and count how often each task has run."""
    primary = primary_of(nodes)
    replicas = [node for node in nodes if node is not primary]
    with ThreadPoolExecutor(4) as pool:
        requests = [
            pool.submit(_request, node, f"{event} {number}")
            for number, node in zip(range(TASKS), cycle(replicas), strict=False)
        ]
        wait_until(lambda: sum(request.done() for request in requests) >= TASKS // 2, "half of the requests are done")
        cause(nodes)
    runs, changed = _runs(replicas[0], event), time.monotonic()
    while not all(runs.values()) and time.monotonic() < changed + PATIENCE:
        time.sleep(1)
        with suppress(subprocess.CalledProcessError):  # LiteFS restarts
            if (new := _runs(replicas[0], event)) != runs:
                runs, changed = new, time.monotonic()
    counts = Counter(min(count, 2) for count in runs.values())
    return {"saved": len(runs), "once": counts[1], "twice": counts[2], "never": counts[0]}


def _request(node: SupervisedNode, name: str) -> None:
    """Save a row and its task. If the primary is lost meanwhile, neither may exist."""
    connection = http.client.HTTPConnection(node.litefs["NODES"][node.name]["URL"].removeprefix("http://"), timeout=60)
    with suppress(OSError, http.client.HTTPException):
        connection.request("POST", "/", name)
        connection.getresponse().read()
    connection.close()


def _runs(node: SupervisedNode, event: str) -> dict[str, int]:
    """Return how often the task of each saved row has run."""
    names = [name for (name,) in query(node, f"SELECT name FROM auth_group WHERE name LIKE '{event}%'")]
    done = Counter(name.partition(":")[0] for name in names if ":" in name)
    return {name: done[name] for name in names if ":" not in name}


def _wait_for_task(nodes: Sequence[SupervisedNode]) -> None:
    """Wait until the next task begins."""

    def count() -> int:
        return sum(len(node.found("task begins")) for node in nodes)

    before = count()
    wait_until(lambda: count() > before, "a task begins", context=lambda: "\n".join(node.output() for node in nodes))


def _change_primary(nodes: Sequence[SupervisedNode]) -> None:
    for _ in range(3):
        _wait_for_task(nodes)
        primary = primary_of(nodes)
        name = next(node.name for node in nodes if node is not primary)
        with suppress(SupervisorError):  # a node did not answer in time on a busy machine
            ask(primary.run_path, "promote", timeout=30, node=name)


def _lose_primary(nodes: Sequence[SupervisedNode]) -> None:
    primary = primary_of(nodes)
    processes = [psutil.Process(primary.pid), *primary.children()]  # finding them takes longer than a task
    _wait_for_task(nodes)
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()
