"""The clusters of the other tests work as documented."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from litefs_django.system.errors import MountError
from tests.support.cluster import Cluster
from tests.support.machine import aborting_mounts_every, leftover_processes, mount_points, suspend
from tests.support.node import Node
from tests.support.plain import names_everywhere, write


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [True, False])
def test_each_node_comes_back(trio: Cluster, is_killed: bool) -> None:
    for node in trio.nodes:
        if is_killed:
            node.kill()
        else:
            assert node.stop() == 0
        assert (str(node.mount) in mount_points()) is is_killed
        trio.start()
        write(trio.primary, f"INSERT INTO t (name) VALUES ('{node.name}')")
        trio.wait_equal()  # LiteFS exits with 99 if it is stopped while it applies a transaction
    assert names_everywhere(trio) == ["node1", "node2", "node3"]


def test_a_paused_replica_catches_up(trio: Cluster) -> None:
    with trio.replica.paused("litefs"):
        write(trio.primary, "INSERT INTO t (name) VALUES ('one')")
    assert names_everywhere(trio) == ["one"]


@pytest.mark.skipif(
    os.geteuid() != 0 and not os.path.ismount("/sys/fs/fuse/connections"),
    reason="only root can abort a mount where /sys/fs/fuse/connections is missing, as in containers",
)
def test_a_call_on_a_hanging_mount_ends(node: Node) -> None:
    suspend(node.pid)
    with aborting_mounts_every(0.2, node.directory), pytest.raises(MountError):
        node.detector.lag()


def test_nothing_is_left_even_of_a_busy_cluster(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2, bare=True) as cluster:
        write(cluster.primary, "PRAGMA journal_mode = WAL")
        pids = {node.pid for node in cluster.nodes}
        suspend(cluster.nodes[1].pid)
        with closing(sqlite3.connect(cluster.primary.database())) as connection:
            connection.execute("BEGIN IMMEDIATE")
            cluster.clean_up()
    assert not [path for path in mount_points() if Path(path).is_relative_to(tmp_path)]
    assert not pids & {process.pid for process in leftover_processes()}
