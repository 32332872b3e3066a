"""Django on any node of a cluster, in this process or another."""

import subprocess
import sys
from contextlib import suppress
from typing import Any, Self, cast

from django.db import connections
from django.db.utils import ConnectionHandler

from litefs_django.conf import site_conf
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from tests.support.machine import ROOT
from tests.support.node import DATABASE, Node
from tests.support.project.models import Author, Book, Tag


def open_connection(node: Node, name: str = DATABASE, *, alias: str | None = None, **options: Any) -> DatabaseWrapper:
    """Return a Django connection to a database on that node, and register it under its alias in this thread.

    The alias defaults to the node's name. `options` are the database's OPTIONS.
    """

    class NodeConnection(DatabaseWrapper):
        def get_litefs_settings(self) -> LiteFSSettings:
            return node.settings

    alias = alias or node.name
    configured = {alias: {"ENGINE": site_conf.ENGINE, "NAME": name, "OPTIONS": options}, "default": {}}
    connections[alias] = NodeConnection(ConnectionHandler(configured).settings[alias], alias)
    return cast(DatabaseWrapper, connections[alias])


class DjangoConnections:
    """`open_connection` for any thread. As a context manager it closes all connections."""

    def __init__(self) -> None:
        self._opened: list[DatabaseWrapper] = []

    def __call__(
        self, node: Node, name: str = DATABASE, *, alias: str | None = None, **options: Any
    ) -> DatabaseWrapper:
        connection = open_connection(node, name, alias=alias, **options)
        self._opened.append(connection)
        return connection

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        for connection in self._opened:
            # Includes those of other threads.
            connection.inc_thread_sharing()
            connection.close()
            with suppress(AttributeError):
                del connections[connection.alias]


def create_tables(connection: DatabaseWrapper) -> None:
    """Create the tables of `tests.support.project.models`."""
    with connection.schema_editor() as editor:
        for model in (Author, Tag, Book):
            editor.create_model(model)


def python(node: Node, code: str, name: str = DATABASE, **options: Any) -> dict[str, Any]:
    """Return the arguments of subprocess.Popen for a process that runs `code` with Django on that node."""
    return {
        "args": [sys.executable, "-c", f"import django; django.setup()\n{code}"],
        "cwd": ROOT,
        "env": node.variables(NAME=name, OPTIONS=options),
        "stdin": subprocess.DEVNULL,
        "text": True,
    }


def run_python(node: Node, code: str, name: str = DATABASE, *, timeout: float = 60, **options: Any) -> str:
    """Run `code` in a process with Django on that node and return its stdout. Raises AssertionError if it fails."""
    result = subprocess.run(**python(node, code, name, **options), capture_output=True, timeout=timeout, check=False)
    assert result.returncode == 0, f"status {result.returncode}\n{result.stderr}"
    return str(result.stdout)
