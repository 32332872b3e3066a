"""Transactions that take long to write or to send."""

import shutil
import sqlite3
import subprocess
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from tests.faults.actions import without_power, write_megabytes
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.messages import NO_STANDBY
from tests.support.node import Node
from tests.support.requirements import require
from tests.support.traffic import Traffic
from tests.support.visitor import Visitor

NEEDED = 16 << 30  # bytes of free disk space for 1500 MB: each node has the database, its WAL and an LTX file

# One transaction of 80 MB, which is more than SQLite keeps in memory. It lasts for over a minute.
LONG_MIGRATION = """
import time
from django.db import migrations
def fill(apps, editor):
    for _ in range(80):
        editor.execute("INSERT INTO large VALUES (randomblob(1000000))")
        time.sleep(0.8)
class Migration(migrations.Migration):
    operations = [migrations.RunSQL("CREATE TABLE large (content)"), migrations.RunPython(fill)]
"""


@pytest.fixture
def cluster(start_cluster: MakeCluster) -> Cluster:
    """The other tests on this machine can keep a node from renewing a short lease while it writes that much."""
    return start_cluster(network=True, server="gunicorn", LEASE_TTL=10)


def assert_survives(cluster: Cluster, primary: Node, megabytes: int) -> None:
    """Let the primary lose power. The next one must have the table that it has just written."""
    with without_power(cluster, primary):
        successor = cluster.wait_settled()
        assert [Visitor().tag(node).status for node in cluster.answering] == [200, 200]
        assert successor.query("SELECT count(*) FROM large") == [[megabytes]]


def test_a_slow_network(cluster: Cluster) -> None:
    """A commit waits for as long as the standby receives it. With more pages, a checkpoint would come first."""
    primary = cluster.primary
    limit = "tc qdisc add dev node root tbf rate 3mbit burst 32k latency 50ms"
    subprocess.run([*primary.prefix, *limit.split()], check=True)
    assert "standby" in write_megabytes(primary, 3)
    assert_survives(cluster, primary, 3)


@pytest.mark.exhaustive
def test_an_import_of_100_mb(cluster: Cluster, tmp_path: Path) -> None:
    primary, file = cluster.primary, tmp_path / "large.sqlite3"
    primary.succeed("litefs_export", "default", str(file))
    with closing(sqlite3.connect(file)) as connection, connection:
        connection.execute("CREATE TABLE large (content)")
        connection.executemany("INSERT INTO large VALUES (randomblob(?))", [[1_000_000]] * 100)
    primary.succeed("litefs_import", "default", str(file), "--noinput")
    file.unlink()
    assert_survives(cluster, primary, 100)


@pytest.mark.exhaustive
def test_a_long_migration(cluster: Cluster, tmp_path: Path) -> None:
    """Other writes fail meanwhile, but the primary keeps its role. The migration returns once the standby has it."""
    migrations = tmp_path / "slow" / "migrations"
    migrations.mkdir(parents=True)
    (migrations / "__init__.py").touch()
    (migrations / "0001_fill.py").write_text(LONG_MIGRATION)
    primary = cluster.primary
    primary.django |= {"INSTALLED_APPS": ["litefs_django", "slow"], "PAGES": None}
    with Traffic(cluster.nodes) as traffic:
        done = primary.run_command("litefs_migrate", f"--pythonpath={tmp_path}", timeout=240)
        assert done.returncode == 0, done.stdout
        assert {write.by for write in traffic.acknowledged()} == {primary.name}
        assert not primary.found(NO_STANDBY)
        assert_survives(cluster, primary, 80)
    assert cluster.primary.query("SELECT name FROM django_migrations WHERE app = 'slow'") == [["0001_fill"]]


@pytest.mark.exhaustive
@pytest.mark.alone  # it keeps the disk so busy that the leases of other tests would expire
@pytest.mark.timeout(900)
def test_large_transaction(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    """LiteFS sends nothing for seconds, while it checks the whole LTX file. A new node shows its progress."""
    require(f"less than {NEEDED >> 30} GB of free disk space" if shutil.disk_usage(tmp_path).free < NEEDED else None)
    request.addfinalizer(partial(shutil.rmtree, tmp_path))  # pytest would keep it
    with Cluster(tmp_path, witnesses=1) as cluster:
        primary, replica = cluster.primary, cluster.replica
        for megabytes in (1500, 1):
            write_megabytes(primary, megabytes)
            cluster.wait_for(lambda: replica.position() == primary.position(), "the replica has it", timeout=400)
        assert cluster.primary is primary
        assert not any(node.found("Cut a stream") or node.found("Lost the lease") for node in cluster.nodes)

        assert replica.stop() == 0
        shutil.rmtree(replica.data)
        replica.start()
        replica.wait_for_line(" MB received (")
        replica.wait_for(replica.is_ready, "it is ready", timeout=200)
