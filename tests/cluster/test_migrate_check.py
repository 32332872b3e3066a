"""`litefs_migrate --check` compares the nodes of litefs_run."""

import sqlite3
from contextlib import closing

import pytest

from tests.mount.commands.test_migrate import MIGRATE_PRIMARY
from tests.support.commands import run, succeed
from tests.support.fixtures import MakeCluster
from tests.support.machine import wait_until
from tests.support.messages import ALL_MIGRATED, MISSING_DATABASE
from tests.support.node import Node
from tests.support.plain import write


def checked(node: Node) -> tuple[int, list[str]]:
    """Return the exit code and the lines of `litefs_migrate --check`."""
    code, output, errors = run(node, "litefs_migrate", "--check")
    return code, [*output.splitlines(), *errors.splitlines()]


@pytest.mark.exhaustive
def test_checking(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(
        election="static", tables=False, SYNCHRONOUS_MODE=False, MAX_LAG=600, MAX_REPLICATION_WAIT=600
    )
    primary, replica, third = cluster.nodes
    nothing = [f"{node}: db.sqlite3 lacks migrations, as on this node." for node in ("node1", "node2", "node3")]
    assert checked(primary) == (1, [f"node1: {MISSING_DATABASE} Run litefs_migrate.", nothing[1], nothing[2]])
    assert checked(replica) == (1, [f"node2: {MISSING_DATABASE} {MIGRATE_PRIMARY}", nothing[0], nothing[2]])
    assert [node.database().exists() for node in cluster.nodes] == [False] * 3
    succeed(primary, "migrate", "contenttypes")
    code, (line, *others) = checked(primary)
    assert code == 1
    assert line.startswith("node1: database 'default' (db.sqlite3) lacks auth.0001_initial and ")
    assert others == nothing[1:]
    # A node that is ahead of this one may have them.
    with closing(sqlite3.connect(third.database(), isolation_level=None)) as reader:
        cluster.wait_equal()
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM django_migrations").fetchall()
        write(primary, "CREATE TABLE sooner (x)")
        wait_until(lambda: replica.position() == primary.position(), "the second node has it")
        assert [line.split(":")[0] for line in checked(third)[1]] == ["node3"]
    cluster.wait_equal()
    succeed(primary, "litefs_migrate")
    cluster.wait_equal()
    assert [checked(node) for node in cluster.nodes] == [(0, [f"{ALL_MIGRATED}."])] * 3
    # A reader keeps the third node behind.
    with closing(sqlite3.connect(third.database(), isolation_level=None)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM django_migrations").fetchall()
        write(primary, "CREATE TABLE later (x)")
        wait_until(lambda: replica.position() == primary.position(), "the second node has it")
        assert checked(primary) == checked(replica) == (1, ["node3: db.sqlite3 is behind this node."])
    cluster.wait_equal()
    # A node that is down is not checked.
    third.stop()
    code, lines = checked(replica)
    assert (code, lines[0]) == (0, f"{ALL_MIGRATED} (node3 not checked).")
    assert lines[1].startswith("node3 was not checked: https://127.0.0.1:")
