"""SYNCHRONOUS_MODE: what happens to writes when the standby fails, and to the standby when the primary does."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from tests.cluster.raft.cluster import RaftCluster, query
from tests.cluster.raft.test_large import WRITE
from tests.cluster.raft.test_members import run
from tests.cluster.raft.writers import now
from tests.cluster.run.nodes import SupervisedNode
from tests.machine import wait_until

pytestmark = pytest.mark.cluster

LONG_READ = """
import time
from django.db import transaction
from litefs_django.exceptions import ReadCanceled
from tests.cluster.models import Tag
with transaction.atomic():
    print(Tag.objects.count(), flush=True)
    for _ in range(100):
        time.sleep(0.2)
        Tag.objects.count()
"""

# One transaction of two minutes and 120 MB: more than SQLite keeps in memory.
LONG_MIGRATION = """
import time
from django.db import migrations
def fill(apps, editor):
    for _ in range(120):
        editor.execute("INSERT INTO large VALUES (randomblob(1000000))")
        time.sleep(1)
class Migration(migrations.Migration):
    operations = [migrations.RunSQL("CREATE TABLE large (content)"), migrations.RunPython(fill)]
"""


def standby(cluster: RaftCluster) -> SupervisedNode:
    """Return the node that receives each write."""
    return cluster.node(
        wait_until(lambda: cluster.primary.standby_name(), "there is a standby", context=cluster.output)
    )


@pytest.mark.slow
def test_the_primary_and_then_its_successor_fail(cluster: RaftCluster) -> None:
    """Each time, all processes of the node are killed. No acknowledged write is missing."""
    for _ in range(2):
        primary, replicas = cluster.primary, cluster.replicas
        expected = standby(cluster)
        cluster.fails_now()
        cluster.kill(primary, "all")
        # Writes still succeed while `kill` looks for the processes.
        cluster.wait_for_writes(replicas, now())
        assert cluster.primary.name == expected.name, f"after {primary.name}"
        cluster.restart(primary)
        cluster.is_repaired()
    print(cluster.finish())


@pytest.mark.raft
def test_the_standby_reads_while_the_primary_fails(cluster: RaftCluster) -> None:
    """Its LiteFS has not applied the last writes, and only this node may become the primary: the read is canceled."""
    reader = standby(cluster)
    command = [*reader.prefix, sys.executable, str(reader.manage), "shell", "-v0", "-c", LONG_READ]
    reading = reader.popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert reading.stdout is not None
    assert reading.stdout.readline().strip().isdigit()
    time.sleep(1)  # of writes that wait for the read
    primary, replicas = cluster.primary, cluster.replicas
    failed = cluster.fails_now()
    cluster.kill(primary, "all")
    cluster.wait_for_writes(replicas, failed, timeout=20)
    output, _ = reading.communicate(timeout=60)
    assert "ReadCanceled" in output
    cluster.restart(primary)
    print(cluster.finish())


@pytest.mark.raft
@pytest.mark.exhaustive
def test_the_standby_fails(cluster: RaftCluster) -> None:
    """Another replica takes its place."""
    primary, first = cluster.primary, standby(cluster)
    (second,) = (node for node in cluster.nodes if node not in (primary, first))
    failed = cluster.fails_now()
    cluster.kill(first, "litefs")
    cluster.wait_for_writes([primary], failed)
    wait_until(lambda: standby(cluster) in (first, second), "there is a standby", context=cluster.output)
    cluster.kill(first, "all")
    cluster.wait_for_writes([primary], cluster.fails_now())
    assert standby(cluster) is second
    cluster.restart(first)
    print(cluster.finish())


@pytest.mark.raft
def test_the_primary_and_the_standby_fail(cluster: RaftCluster) -> None:
    """A restarted standby does not know what it has confirmed, so writes continue only when the primary is back."""
    primary, second = cluster.primary, standby(cluster)
    cluster.fails_now()
    cluster.kill(primary, "all")
    cluster.kill(second, "all")
    cluster.restart(second)
    second.wait_for_line(f"may lack the last transactions that {primary.name} has written. Start {primary.name}.")
    assert cluster.mounted_primary() is None
    cluster.restart(primary)
    print(cluster.finish())


def assert_survives(cluster: RaftCluster, primary: SupervisedNode, megabytes: int) -> None:
    """Let the primary lose power. The next one must have the table that it has just written."""
    cluster.network.isolate(cluster.host(primary))
    cluster.kill(primary, "all")
    cluster.wait_for_writes([node for node in cluster.nodes if node is not primary], now())
    assert query(cluster.primary, "SELECT count(*) FROM large") == [[megabytes]]


# The other tests on this machine can keep a node from renewing a short lease while it writes that much.
long_lease = pytest.mark.parametrize("cluster", [{"ttl": 10.0}], indirect=True, ids=["long lease"])


@pytest.mark.raft
@long_lease
def test_a_slow_network(cluster: RaftCluster) -> None:
    """A commit waits for as long as the standby receives it."""
    primary = cluster.primary
    standby(cluster)
    limit = "tc qdisc add dev node root tbf rate 16mbit burst 32k latency 50ms"
    subprocess.run([*primary.prefix, *limit.split()], check=True)
    assert "is still waiting for the standby" in run(primary, "shell", "-c", WRITE.format(15))
    assert_survives(cluster, primary, 15)


@pytest.mark.raft
@long_lease
@pytest.mark.exhaustive
def test_an_import_of_100_mb(cluster: RaftCluster, tmp_path: Path) -> None:
    primary, file = cluster.primary, tmp_path / "large.sqlite3"
    standby(cluster)
    run(primary, "litefs_export", "default", str(file))
    with closing(sqlite3.connect(file)) as connection, connection:
        connection.execute("CREATE TABLE large (content)")
        connection.executemany("INSERT INTO large VALUES (randomblob(?))", [[1_000_000]] * 100)
    run(primary, "litefs_import", "default", str(file), "--noinput")
    file.unlink()
    assert_survives(cluster, primary, 100)


@pytest.mark.raft
@pytest.mark.exhaustive
@long_lease
def test_a_migration_of_minutes(cluster: RaftCluster, tmp_path: Path) -> None:
    """Other writes fail meanwhile, but the primary keeps its role. The migration returns once the standby has it."""
    migrations = tmp_path / "slow" / "migrations"
    migrations.mkdir(parents=True)
    (migrations / "__init__.py").touch()
    (migrations / "0001_fill.py").write_text(LONG_MIGRATION)
    (tmp_path / "slow_settings.py").write_text(
        "from tests.cluster.raft.project import *\nINSTALLED_APPS = ['litefs_django', 'slow']\nROOT_URLCONF = None"
    )
    primary = cluster.primary
    standby(cluster)
    run(primary, "litefs_migrate", f"--pythonpath={tmp_path}", "--settings=slow_settings", timeout=240)
    assert {write.by for write in cluster.acknowledged()} == {primary.name}
    assert not primary.found("No other node receives writes")
    assert_survives(cluster, primary, 120)
    assert query(cluster.primary, "SELECT name FROM django_migrations WHERE app = 'slow'") == [["0001_fill"]]
