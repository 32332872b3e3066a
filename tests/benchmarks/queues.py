"""Background tasks that are lost when the primary changes, and when its machine is lost.

A site on three nodes gets LITEFS_BENCH_TASKS requests for each event. Each request saves a row and starts a task, which
takes 0.15 s and writes another row. Both events happen while a task runs and others wait: up to three planned changes
of the primary, then SIGKILL of all its processes. `never` are saved rows whose task has not run at the end.

Two queues lose tasks silently: django-tasks-db without the command in docs/howto/tasks.md, and APScheduler. With that
command, and with Huey, a task that SIGKILL has interrupted counts as `never`, but is marked as failed.
LITEFS_BENCH_QUEUES selects queues, separated by "/".
"""

import http.client
import os
import shlex
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import cycle
from typing import Any

import psutil

from litefs_django.cluster.peers.control import ask
from litefs_django.system.errors import SupervisorError
from tests.benchmarks.redis_server import redis_problem, running_redis
from tests.benchmarks.sides import new_cluster
from tests.support.cluster import Cluster
from tests.support.machine import wait_until
from tests.support.node import Node

TASKS = int(os.environ.get("LITEFS_BENCH_TASKS", "200"))
PATIENCE = 75  # seconds without a finished task after which the others count as lost: more than those in SETTINGS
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
# The settings of each queue as in docs/howto/tasks.md, with shorter times.
SETTINGS: dict[str, dict[str, Any]] = {
    "django-tasks-db": {
        "MORE_APPS": [SITE, "django_tasks_db"],
        "TASKS": {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}},
    },
    "django-q2": {"MORE_APPS": [SITE, "django_q"], "Q_CLUSTER": {"orm": "default", "timeout": 45, "retry": 60}},
    "Huey": {"MORE_APPS": [SITE, "huey.contrib.djhuey"], "HUEY": {"huey_class": "litefs_django.huey.DatabaseHuey"}},
    "Celery": {
        "MORE_APPS": [SITE],
        "CELERY_TASK_ACKS_LATE": True,
        "CELERY_TASK_REJECT_ON_WORKER_LOST": True,
        "CELERY_BROKER_TRANSPORT_OPTIONS": {"visibility_timeout": 60},
    },
    "APScheduler": {"MORE_APPS": [SITE, "django_apscheduler"]},
}
QUEUES = [name for name in os.environ.get("LITEFS_BENCH_QUEUES", "").split("/") if name] or list(WORKERS)


def run() -> list[dict[str, Any]]:
    """One line for each queue and event."""
    if problem := redis_problem():
        raise SystemExit(problem)
    return [row for queue in QUEUES for row in _measure(queue)]


def table(figures: list[dict[str, Any]]) -> list[list[str]]:
    names = ["queue", "event", "saved", "once", "twice", "never"]
    return [names, *([str(row[name]) for name in names] for row in figures)]


def _measure(queue: str) -> Iterator[dict[str, Any]]:
    with _running(queue) as cluster:
        for event, cause in [("planned changes", _change_primary), ("machine lost", _lose_primary)]:
            row = {"queue": queue, "event": event, **_count_tasks(cluster, event, cause)}
            print(row, file=sys.stderr, flush=True)
            yield row


@contextmanager
def _running(queue: str) -> Iterator[Cluster]:
    """Run the site on three nodes, with Redis beside them."""
    with (
        new_cluster(server="gunicorn", django=SETTINGS[queue.removesuffix(", defaults")]) as cluster,
        running_redis(cluster.directory, "--appendonly", "yes") as redis,
    ):
        for node in cluster.nodes:
            node.django |= {"ROOT_URLCONF": f"{SITE}.urls", "CELERY_BROKER_URL": redis}
            node.environment["LITEFS_BENCH_QUEUE"] = queue
        cluster.start("--migrate", "--on-primary", shlex.join(WORKERS[queue]))
        _request(cluster.primary, "first")
        cluster.wait_for(lambda: _runs(cluster.primary, "first").get("first"), "the worker runs tasks")
        yield cluster


def _count_tasks(cluster: Cluster, event: str, cause: Callable[[Cluster], None]) -> dict[str, int]:
    """Send the requests, cause the event after half of them, and count how often each task has run."""
    replicas = cluster.replicas
    with ThreadPoolExecutor(4) as pool:
        requests = [
            pool.submit(_request, node, f"{event} {number}")
            for number, node in zip(range(TASKS), cycle(replicas), strict=False)
        ]
        wait_until(lambda: sum(request.done() for request in requests) >= TASKS // 2, "half of the requests are done")
        cause(cluster)
    runs, changed = _runs(replicas[0], event), time.monotonic()
    while not all(runs.values()) and time.monotonic() < changed + PATIENCE:
        time.sleep(1)
        with suppress(subprocess.CalledProcessError):  # LiteFS restarts
            if (new := _runs(replicas[0], event)) != runs:
                runs, changed = new, time.monotonic()
    counts = Counter(min(count, 2) for count in runs.values())
    return {"saved": len(runs), "once": counts[1], "twice": counts[2], "never": counts[0]}


def _request(node: Node, name: str) -> None:
    """Save a row and its task. If the primary is lost meanwhile, neither may exist."""
    with suppress(OSError, http.client.HTTPException):
        node.fetch("POST", "/", name.encode())


def _runs(node: Node, event: str) -> dict[str, int]:
    """Return how often the task of each saved row has run."""
    names = [name for (name,) in node.query(f"SELECT name FROM auth_group WHERE name LIKE '{event}%'")]
    done = Counter(name.partition(":")[0] for name in names if ":" in name)
    return {name: done[name] for name in names if ":" not in name}


def _wait_for_task(cluster: Cluster) -> None:
    """Wait until the next task begins."""

    def count() -> int:
        return sum(len(node.found("task begins")) for node in cluster.nodes)

    before = count()
    cluster.wait_for(lambda: count() > before, "a task begins")


def _change_primary(cluster: Cluster) -> None:
    for _ in range(3):
        _wait_for_task(cluster)
        primary = cluster.primary
        name = cluster.others(primary)[0].name
        with suppress(SupervisorError):  # a node did not answer in time on a busy machine
            ask(primary.run_path, "promote", timeout=30, node=name)


def _lose_primary(cluster: Cluster) -> None:
    primary = cluster.primary
    processes = primary.processes("all")  # finding them takes longer than a task
    _wait_for_task(cluster)
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()
