"""Nodes that are set up by hand, with a database or a key that only one of them has."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from tests.cluster.run.starting import refusal
from tests.support.fixtures import MakeCluster


@pytest.mark.exhaustive
def test_existing_database(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """Only a new cluster is refused. Later, the file stops neither a restart, nor a new disk, nor a restore."""
    cluster = make_cluster(2, election="static", BACKUP=f"file://{tmp_path}/backup")
    primary, replica = cluster.nodes
    old = tmp_path / "db.sqlite3"
    with closing(sqlite3.connect(old)) as database, database:
        database.execute("CREATE TABLE orders (id)")
        database.execute("INSERT INTO orders VALUES (7)")
    for node in cluster.nodes:
        node.django["BASE_DIR"] = str(tmp_path)
    assert f"(litefs_django.E070) DATABASES[\"default\"]: '{old}' has data" in refusal(primary, "--migrate")

    moved = old.rename(tmp_path / "moved")
    cluster.start()
    primary.succeed("litefs_import", "default", str(moved), "--noinput")
    moved.rename(old)
    replica.stop()
    shutil.rmtree(replica.data)
    replica.start_and_wait()
    cluster.wait_equal()
    assert replica.query("SELECT id FROM orders") == [[7]]

    primary.wait_for(lambda: any((tmp_path / "backup").rglob("*.ltx")), "the backup has begun")
    for node in (replica, primary):
        node.stop()
    for node in cluster.nodes:
        shutil.rmtree(node.data)
        node.start("--restore")
    primary.wait_ready()
    assert primary.query("SELECT id FROM orders") == [[7]]


@pytest.mark.slow
def test_secret_key(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(2, election="static")
    primary, replica = cluster.nodes
    primary.django["SECRET_KEY"] = "old"
    replica.django["SECRET_KEY"] = "new"
    primary.start()
    output = refusal(replica, "--migrate")
    assert "SECRET_KEY differs from that of node1." in output
    assert "migrate |" not in output

    replica.django["SECRET_KEY_FALLBACKS"] = ["old"]
    replica.start_and_wait()
    primary.wait_ready()
    primary.django["SECRET_KEY"] = "third"
    reloading = primary.run_command("litefs_reload")
    assert reloading.returncode == 1
    assert "SECRET_KEY differs from that of node2." in reloading.stdout
    assert "Traceback" not in reloading.stdout
    primary.stop()
    assert "SECRET_KEY differs from that of node2." in refusal(primary)

    primary.django["SECRET_KEY"] = "new"
    primary.start_and_wait()
