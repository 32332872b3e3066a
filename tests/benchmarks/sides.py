"""The real clusters on the sides of a comparison, and the machine that they run on."""

import os
import platform
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import django

from litefs_django.litefs.install import binary
from tests.released import LAST, unpack
from tests.support.cluster import Cluster
from tests.support.machine import SECRET, fuse_problem

OURS = "litefs_django"
RELEASE = LAST if os.environ.get("LITEFS_BENCH_LAST_RELEASE") else ""  # as a further side


@contextmanager
def new_cluster(count: int = 3, **options: Any) -> Iterator[Cluster]:
    """Yield a `Cluster` in a temporary directory, without starting it. Raise SystemExit without FUSE."""
    if problem := fuse_problem():
        raise SystemExit(problem)
    with tempfile.TemporaryDirectory(prefix="litefs-bench-") as directory:
        nodes = Cluster(Path(directory), count, **options)
        try:
            yield nodes
        finally:
            nodes.clean_up()


@contextmanager
def running(count: int = 3, release: str = "", **options: Any) -> Iterator[Cluster]:
    """Like `new_cluster`, but the nodes run. `release` is one of tests/released.

    gunicorn's own worker runs twice, and ours as `server_options` say.
    """
    with new_cluster(count, **options) as nodes:
        for node in nodes.nodes:
            if node.server == "gunicorn":
                node.server_options = ["--workers=2"]
            if release:
                node.install(unpack(release, nodes.directory / "released"))
        nodes.start()
        yield nodes


def add_urls(nodes: Cluster) -> None:
    """Add the settings that the middleware requires to nodes without a server."""
    for node in nodes.nodes:
        node.member["URL"], node.litefs["SECRET"] = node.url, SECRET


def machine() -> dict[str, str]:
    """Where and with what the figures were measured."""
    with open("/proc/cpuinfo", encoding="utf-8") as file:
        model = next((line.partition(":")[2].strip() for line in file if line.startswith("model name")), "unknown CPU")
    return {
        "machine": f"{os.cpu_count()} x {model}, Linux {platform.release()}",
        "python": platform.python_version(),
        "django": django.get_version(),
        "sqlite": sqlite3.sqlite_version,
        "litefs": binary.VERSION,
    }
