"""`wal_index.py` on real nodes: the first connection on a machine stores the database's size."""

from __future__ import annotations

from contextlib import closing

import pytest

from litefs_django._litefs.system.file_lock import FileLock, writer_lock_path
from tests.cluster.connections import run_python
from tests.cluster.nodes import DATABASE, StaticCluster

pytestmark = pytest.mark.cluster

FILL = """
from django.db import connection
from tests.cluster.connections import create_tables
create_tables(connection)
connection.close()  # SQLite removes the WAL
"""
# The page count in both copies of the WAL index's header, and the right one.
SHOW = """
import struct
from django.db import connection
with connection.cursor() as cursor:
    pages = cursor.execute("PRAGMA page_count").fetchone()[0]
with open(f"{connection.database_file.path}-shm", "rb") as file:
    print(*struct.unpack("=20xI44xI", file.read(72)), pages)
"""


def test_a_node_without_writes(static_cluster: StaticCluster) -> None:
    """SQLite would ask LiteFS for the file's size in each query."""
    run_python(static_cluster.primary, FILL)
    static_cluster.wait_equal()
    for node in static_cluster.nodes[:2]:
        first, second, pages = map(int, run_python(node, SHOW).split())
        assert first == second == pages > 1, node


def test_during_a_write(static_cluster: StaticCluster) -> None:
    """Opening a connection must not wait for a writer."""
    node = static_cluster.primary
    run_python(node, FILL)
    with closing(FileLock(writer_lock_path(node.settings.run_path, DATABASE))) as writer_lock:
        assert writer_lock.acquire(10)
        assert run_python(node, SHOW).startswith("0 0 ")
