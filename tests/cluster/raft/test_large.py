"""A transaction for which LiteFS sends nothing for seconds: it checks the whole LTX file first."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from litefs_django._litefs.databases.positions import Position
from tests.cluster.run.nodes import DATABASE, SupervisedNode, primary_of, raft_nodes

pytestmark = [pytest.mark.cluster, pytest.mark.raft, pytest.mark.exhaustive, pytest.mark.timeout(900)]

MEGABYTES = 1500
NEEDED = 24 << 30  # bytes of free disk space: each node has the database, its WAL and an LTX file

WRITE = """
from django.db import connection, transaction
with transaction.atomic(), connection.cursor() as cursor:
    cursor.execute("CREATE TABLE IF NOT EXISTS large (content)")
    for _ in range({}):
        cursor.execute("INSERT INTO large VALUES (randomblob(1000000))")
"""


@pytest.fixture
def nodes(tmp_path: Path, litefs_binary: Path) -> Iterator[list[SupervisedNode]]:
    if shutil.disk_usage(tmp_path).free < NEEDED:
        pytest.skip(f"less than {NEEDED >> 30} GB of free disk space")
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, tmp_path)  # pytest would keep it
        nodes = [stack.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary)]
        for node in nodes:
            node.start("--migrate")
        for node in nodes:
            node.wait_for_line("app | ")
        yield nodes


def write(node: SupervisedNode, megabytes: int) -> Position | None:
    """Write this number of MB in one transaction. Return the new position."""
    command = [sys.executable, str(node.manage), "shell", "-c", WRITE.format(megabytes)]
    process = node.popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    output, _ = process.communicate(timeout=600)
    assert process.returncode == 0, output
    return node.detector.position(DATABASE)


def test_large_transaction(nodes: list[SupervisedNode]) -> None:
    """It reaches all nodes, as does a later one, and the primary does not change. A new node shows its progress."""
    primary = primary_of(nodes)
    for megabytes in (MEGABYTES, 1):
        position = write(primary, megabytes)
        for node in nodes:
            has_arrived = partial(lambda node, position: node.detector.position(DATABASE) == position, node, position)
            node.wait_for(has_arrived, f"{node.name} has {megabytes} MB", timeout=200)
    assert primary_of(nodes) is primary
    assert not any(node.found("Cut a stream") or node.found("Lost the lease") for node in nodes)

    replica = next(node for node in nodes if node is not primary)
    assert replica.stop() == 0
    shutil.rmtree(replica.data)
    replica.start()
    replica.wait_for_line(" MB received (")
    replica.wait_for_line("app | ", timeout=200)
