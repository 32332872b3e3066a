"""Switchovers lose no write, and one that is refused changes nothing. Killed nodes: faults/test_primary_changes.py."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path

import pytest
from django.db import transaction

from litefs_django.cluster.peers.control import ask
from litefs_django.exceptions import NotPrimaryError, ReadCanceled
from litefs_django.system.errors import SupervisorError
from litefs_django.system.file_lock import commit_lock_path
from tests.support.cluster import Cluster
from tests.support.commands import Running, succeed
from tests.support.connections import open_connection
from tests.support.damage import execute
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.health import wait_until_healthy
from tests.support.locks import held
from tests.support.migrations import REPEATABLE, project
from tests.support.node import DATABASE, Node
from tests.support.project.models import Tag
from tests.support.switchovers import assert_unharmed, switch_over_under_load
from tests.support.tags import create_tags
from tests.support.writers import Writers

pytestmark = pytest.mark.django_db(databases=[])

Obstacle = Callable[[Node, Node], AbstractContextManager[None]]  # takes the primary and the target


@pytest.mark.slow
def test_command_on_a_third_node(cluster: Cluster) -> None:
    target, third = cluster.replicas
    create_tags(cluster.primary, "before")
    assert third.succeed("litefs_promote", target.name).splitlines()[-1] == f"{target.name} is the primary now."
    assert cluster.wait_settled() is target
    refused = third.run_command("litefs_promote", "web9")
    assert refused.returncode == 1
    assert "'web9' is not one of" in refused.stdout
    assert_unharmed(cluster, "before")

    wait_until_healthy(third)
    report = third.report()
    assert report["lease"]["holder"] == target.name
    assert report["lease"]["voters"] == dict.fromkeys(cluster.members, True)
    assert report["unreplicated"] == []


@pytest.mark.slow
def test_under_load(cluster: Cluster, tmp_path: Path) -> None:
    switch_over_under_load(cluster, Writers(tmp_path / "writers", cluster.nodes, 8, idle=2), rounds=4)


def hanging_commit(primary: Node, target: Node) -> AbstractContextManager[None]:
    create_tags(primary, "before")
    return held(commit_lock_path(primary.run_path, DATABASE))


def hanging_target(primary: Node, target: Node) -> AbstractContextManager[None]:
    create_tags(primary, "before")
    return target.paused("litefs")


@contextmanager
def lagging_target(primary: Node, target: Node) -> Iterator[None]:
    """Keep a read transaction open that the backend cannot cancel: LiteFS applies no transactions meanwhile."""
    with closing(sqlite3.connect(target.settings.mount_path / DATABASE)) as connection:
        connection.execute("BEGIN")
        connection.execute("SELECT * FROM sqlite_master").fetchall()
        create_tags(primary, "before")
        yield


@pytest.mark.slow
@pytest.mark.parametrize(
    ("obstacle", "reason"),
    [
        (hanging_commit, f"Timed out waiting for a commit on {DATABASE}."),
        pytest.param(hanging_target, "did not answer within", marks=pytest.mark.slow),
        (lagging_target, f"{DATABASE} is 1 transactions behind"),
    ],
)
def test_refusal(cluster: Cluster, obstacle: Obstacle, reason: str) -> None:
    primary = cluster.primary
    (target,) = cluster.others(primary, cluster.standby)
    with obstacle(primary, target):
        with pytest.raises(SupervisorError, match=f"{reason}.* {primary.name} is still the primary."):
            ask(primary.run_path, "promote", timeout=60, node=target.name, catch_up=2)
        meanwhile = [] if obstacle is hanging_commit else ["meanwhile"]
        create_tags(primary, *meanwhile)
    assert primary.is_primary()
    assert_unharmed(cluster, "before", *meanwhile)


@pytest.mark.slow
def test_a_long_read_on_the_target_is_canceled(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    target = cluster.replica
    with closing(open_connection(target)) as connection:
        tags = Tag.objects.using(connection.alias)

        @transaction.atomic(connection.alias)
        def read_during_switchover() -> None:
            assert not tags.exists()
            cluster.promote(target)
            tags.exists()

        with pytest.raises(ReadCanceled):
            read_during_switchover()
    assert "all writes waited for this node" in caplog.text
    assert_unharmed(cluster)


@pytest.mark.slow
def test_a_switchover_excludes_others_and_outlives_its_command(cluster: Cluster) -> None:
    primary, target = cluster.primary, cluster.replica
    with lagging_target(primary, target), Running(primary, "litefs_promote", target.name) as command:
        command.next_line(f"waiting for {target.name} to catch up: {DATABASE} is")
        with pytest.raises(SupervisorError, match="Another switchover is in progress"):
            cluster.promote(target)
    cluster.wait_for(target.is_primary, "the target is the primary")
    assert_unharmed(cluster, "before")


@pytest.mark.slow
def test_commit_to_a_database_that_is_not_in_the_settings(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(2, LEASE_TTL=LONG_LEASE)
    primary, target = cluster.primary, cluster.replica
    with closing(open_connection(primary, "acme")) as connection:
        connection.cursor().execute("CREATE TABLE t AS SELECT 1")
    with held(commit_lock_path(primary.run_path, "acme")), pytest.raises(SupervisorError, match="a commit on acme"):
        ask(primary.run_path, "promote", timeout=60, node=target.name)
    cluster.promote(target)
    assert target.query("SELECT * FROM t", "acme") == [[1]]


@pytest.mark.slow
def test_open_transaction(cluster: Cluster) -> None:
    """It fails with NotPrimaryError, not CommitOutcomeUnknown."""
    primary, target = cluster.primary, cluster.replica
    with closing(open_connection(primary)) as connection:
        tags = Tag.objects.using(connection.alias)

        @transaction.atomic(connection.alias)
        def write_during_switchover() -> None:
            tags.create(name="late")
            ask(primary.run_path, "promote", timeout=30, node=target.name)

        with pytest.raises(NotPrimaryError) as refused:
            write_during_switchover()
        assert "just lost" not in str(refused.value), "COMMIT was tried"
        assert not tags.exists()
    assert_unharmed(cluster)


@pytest.mark.slow
def test_the_next_primary_finishes_a_migration(cluster: Cluster, tmp_path: Path) -> None:
    """The primary changes during a repeatable operation of a migration with atomic = False."""
    old, new = cluster.primary, cluster.replica
    variables = project(tmp_path, REPEATABLE)
    with Running(old, "litefs_migrate", env=variables) as first:
        old.wait_for((tmp_path / "changes" / "begun").exists, "the first operation is done")
        new.succeed("litefs_promote")
        (tmp_path / "changes" / "go").touch()
        succeed(new, "litefs_migrate", env=variables)
        code, output = first.end()
    assert code == 0, output
    assert f"cannot be written on node {old.name!r}" in output
    execute(new.database(), "DROP TABLE made", "DELETE FROM django_migrations WHERE app = 'cluster'")  # it is shared
