"""A node without the newest data never becomes the primary by itself, whatever restarts in whatever order."""

import re
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from litefs_django.cluster.raft.in_sync_tracker import InSyncFile
from litefs_django.cluster.raft.raft_file import RAFT_DIRECTORY
from litefs_django.db.used_ids import MAY_BE_REUSED
from tests.support.cluster import Cluster
from tests.support.connections import open_connection
from tests.support.damage import DAMAGE, execute, files, healing, start_with_tables, wait_for_obstacle
from tests.support.fixtures import MakeCluster
from tests.support.health import in_sync, problems
from tests.support.node import DATABASE, Node
from tests.support.tags import assert_all_have, create_tags

pytestmark = pytest.mark.django_db(databases=[])

ASYNCHRONOUS = {"LEASE_TTL": 1.5, "SYNCHRONOUS_MODE": False}


def write_without(cluster: Cluster, away: Node, name: str) -> None:
    """Stop a node that is in sync, and create a tag. Wait until the other disks say that the node is not in sync."""
    cluster.wait_for(lambda: in_sync(away) == {node.name for node in cluster.others()}, "all nodes are in sync")
    cluster.wait_voting()
    assert away.stop() == 0
    create_tags(cluster.primary, name)
    cluster.wait_equal()
    paths = [node.data / RAFT_DIRECTORY for node in cluster.nodes if node is not away]
    cluster.wait_for(lambda: all(away.name not in InSyncFile(path).record.nodes for path in paths), "it is not in sync")


def wait_for_refusal(node: Node, reason: str = "") -> None:
    def refuses() -> bool:
        refusal = node.lease_status().get("refusal", "")
        return bool(refusal) and reason in refusal

    node.wait_for(refuses, f"{node.name} cannot become the primary: {reason}")


@contextmanager
def delayed_litefs(node: Node) -> Iterator[None]:
    """Let LiteFS start only after the block, as if it were checking large databases."""
    script, gate = node.directory / "delayed", node.directory / "gate"
    binary = node.litefs["BINARY"]
    script.write_text(f'#!/bin/sh\nwhile [ "$1" = mount -a ! -e {gate} ]; do sleep 0.1; done\nexec {binary} "$@"\n')
    script.chmod(0o755)
    node.litefs["BINARY"] = str(script)
    yield
    gate.touch()


def test_all_nodes_restart_and_one_was_away(start_cluster: MakeCluster) -> None:
    """LiteFS on the other two nodes is still checking its databases when the third one asks for the lease."""
    cluster = start_cluster(**ASYNCHRONOUS)
    away = cluster.replica
    first, second = cluster.others(away)
    write_without(cluster, away, "new")
    for node in (first, second):
        node.kill_remaining()
    with delayed_litefs(first), delayed_litefs(second):
        for node in cluster.nodes:
            node.start()
        assert f"{first.name} or {second.name} has written" in away.wait_for_line("This node cannot become the primary")
    assert cluster.primary is not away
    assert_all_have(cluster, "new")

    # The machines with the newest data are replaced.
    write_without(cluster, away, "lost")
    for node in (first, second):
        node.kill_remaining()
        shutil.rmtree(node.data)
    for node in cluster.nodes:
        node.start()
    wait_for_refusal(away, f"{first.name} and {second.name} may have newer data")
    first.succeed("litefs_promote", away.name, "--accept-data-loss", "--noinput")
    assert_all_have(cluster, "new")


@pytest.mark.exhaustive
def test_the_last_primary_stops_before_an_old_replica_starts(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(witnesses=1, **ASYNCHRONOUS)
    primary, replica = cluster.primary, cluster.replica
    primary.wait_for(lambda: replica.name in in_sync(primary), "the replica is in sync")
    assert replica.stop() == 0
    create_tags(cluster.primary, "new")
    assert primary.stop() == 0
    replica.start_and_wait()
    wait_for_refusal(replica)
    assert not replica.is_primary()
    assert replica.tags() == []
    assert primary.name in problems(replica)
    cluster.start()
    assert cluster.primary is primary
    assert_all_have(cluster, "new")

    # The primary's machine is lost for good.
    write_without(cluster, replica, "lost")
    primary.kill("all")
    replica.start()
    wait_for_refusal(replica)
    promote = ("litefs_promote", replica.name, "--accept-data-loss")
    asked = replica.run_command(*promote)
    assert asked.returncode == 1
    assert MAY_BE_REUSED in asked.stdout
    assert re.search(rf"Continue with the data of {replica.name}, which ends at \d{{4}}-.* UTC", asked.stdout)
    assert not replica.is_primary()
    assert replica.succeed(*promote, "--noinput").splitlines()[-1] == f"{replica.name} is the primary now."
    create_tags(cluster.primary, "next")

    # The machine returns after all.
    primary.start()
    primary.wait_for_line("Unreplicated: 1 transaction of db.sqlite3")
    assert_all_have(cluster, "new", "next")
    assert "is the primary" in replica.run_command(*promote).stdout


@pytest.mark.exhaustive
def test_the_primary_fails_while_a_new_machine_copies_its_database(start_cluster: MakeCluster) -> None:
    """The new machine must not become the primary without all data: the old primary would delete its own."""
    cluster = start_cluster(witnesses=1)
    old, new = cluster.primary, cluster.replica
    assert new.stop() == 0
    shutil.rmtree(new.data)
    with closing(open_connection(cluster.primary)) as connection, connection.cursor() as cursor:
        cursor.execute("CREATE TABLE large (content)")
        cursor.execute("INSERT INTO large VALUES (randomblob(100000000))")
    new.start()
    copying = new.litefs_process()
    new.wait_for(lambda: list(new.data.glob("dbs/*/ltx/*.tmp")), "it copies")
    copying.suspend()  # the copy can take less time than the node needs to vote
    new.wait_for(new.votes, "it votes")
    old.kill("all")
    copying.resume()
    wait_for_refusal(new)
    cluster.start()
    assert cluster.primary is old
    cluster.wait_equal()


@pytest.mark.exhaustive
def test_a_damaged_primary_is_not_replaced_by_an_older_copy(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(witnesses=1, tables=False)
    primary, replica = start_with_tables(cluster), cluster.replica
    replica.stop()
    primary.wait_for(lambda: in_sync(primary) == {primary.name}, "the primary is alone")
    execute(primary.database(), "INSERT INTO t VALUES (1)")
    DAMAGE["flipped byte"](files(primary))
    primary.kill("litefs")
    replica.start()
    wait_for_refusal(replica, f"{primary.name} has written")
    wait_for_obstacle(primary, "There is no primary")
    assert not (primary.data / "damaged").exists()

    with healing(primary):
        replica.succeed("litefs_promote", replica.name, "--accept-data-loss", "--noinput")
    assert execute(primary.data / "damaged" / DATABASE / "database", "SELECT value FROM t") == [0, 1]
