"""The two sides of a comparison: this ENGINE and Django's own on the same mount of a real LiteFS cluster."""

from __future__ import annotations

import os
import platform
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import django
from django.core.signals import request_started
from django.db import connections
from django.db.backends.sqlite3.base import DatabaseWrapper
from django.db.utils import ConnectionHandler

from litefs_django._litefs.install import binary
from litefs_django._litefs.system.node_file import NOT_WAITING
from tests.released import LAST, unpack
from tests.support.cluster import Cluster
from tests.support.connections import create_tables, open_connection
from tests.support.machine import SECRET, fuse_problem
from tests.support.node import Node
from tests.support.supervisor import Supervisor

OURS = "litefs_django"
STOCK = "Django's sqlite3"
RELEASE = LAST if os.environ.get("LITEFS_BENCH_LAST_RELEASE") else ""  # as a further side


def connect(node: Node, side: str, alias: str, **options: Any) -> DatabaseWrapper:
    """A connection of one side to the node's database, known to the ORM by `alias` in this thread; not open yet."""
    if side == OURS:
        connection: DatabaseWrapper = open_connection(node, alias=alias, **options)
    else:
        configured = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(node.database()), "OPTIONS": options}
        connection = DatabaseWrapper(ConnectionHandler({"default": {}, alias: configured}).settings[alias], alias)
    # A connection of its own for each request would hide what a query costs.
    connection.settings_dict["CONN_MAX_AGE"] = None
    connections[alias] = connection
    return connection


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


@contextmanager
def cluster(*, has_all_tables: bool = False) -> Iterator[Cluster]:
    """Run a primary and a replica with the tables of `tests.support.project.models`."""
    with (
        running(2, bare=True, tables=has_all_tables) as nodes,
        Supervisor(nodes.primary),
        Supervisor(nodes.replica) as replica,
    ):
        add_urls(nodes)
        replica.node_file.set_waiting_since(NOT_WAITING)
        if not has_all_tables:
            with closing(open_connection(nodes.primary)) as connection:
                create_tables(connection)
        request_started.send(None)  # only servers keep SQLite's read lock
        yield nodes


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
