"""The two sides of a comparison: this ENGINE and Django's own on the same mount of a real LiteFS cluster."""

from __future__ import annotations

import os
import platform
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import django
from django.core.signals import request_started
from django.db import connections
from django.db.backends.sqlite3.base import DatabaseWrapper
from django.db.utils import ConnectionHandler

from litefs_django._litefs.install import binary
from litefs_django._litefs.system.node_file import NOT_WAITING
from tests.cluster.connections import create_tables, open_connection
from tests.cluster.nodes import LiteFSNode, StaticCluster
from tests.cluster.supervisor import Supervisor
from tests.machine import fuse_problem, litefs

OURS = "litefs_django"
STOCK = "Django's sqlite3"


def connect(node: LiteFSNode, side: str, alias: str, **options: Any) -> DatabaseWrapper:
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
def cluster() -> Iterator[StaticCluster]:
    """Run a primary and a replica with the tables of `tests.cluster.models`. Raise SystemExit without FUSE."""
    if problem := fuse_problem():
        raise SystemExit(problem)
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="litefs-bench-"))
        nodes = stack.enter_context(StaticCluster(2, Path(directory), litefs()))
        _, replica = (stack.enter_context(Supervisor(node)) for node in nodes.nodes)
        replica.node_file.set_waiting_since(NOT_WAITING)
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
