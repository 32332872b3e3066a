"""A site's code opens NAME with sqlite3, in a process that also has Django's connection."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster

# It exits with 3 if a process holds the lock that each open connection has on byte 128 of the WAL index.
PROBE = """
import fcntl, os, struct, sys
wanted = struct.pack("hhqqi", fcntl.F_WRLCK, 0, 128, 1, 0)
found = fcntl.fcntl(os.open(sys.argv[1] + "-shm", os.O_RDONLY), fcntl.F_GETLK, wanted)
sys.exit(0 if struct.unpack("hhqqi", found)[0] == fcntl.F_UNLCK else 3)
"""
BACKUP = """
import sqlite3, subprocess, sys
from contextlib import closing
from django.conf import settings
from django.db import connection
from tests.support.project.models import Tag

name = settings.DATABASES["default"]["NAME"]

def is_locked():
    return subprocess.run([sys.executable, "-IS", "-c", {probe!r}, name], capture_output=True).returncode == 3

assert not is_locked()
assert Tag.objects.count() == 1
assert is_locked()
for uri in (f"file:{{name}}?mode=ro", name):
    with closing(sqlite3.connect(uri, uri=True)) as source, closing(sqlite3.connect({target!r})) as target:
        source.backup(target)
        assert target.execute("SELECT count(*) FROM cluster_tag").fetchone() == (1,)
assert is_locked()
assert Tag.objects.count() == 1
if {writes}:
    Tag.objects.create(name="after")
"""
OPEN = 'import sqlite3; from django.db import connection; sqlite3.connect(connection.settings_dict["NAME"]).close()'


def test_a_backup_by_name_has_the_rows(cluster: Cluster, tmp_path: Path) -> None:
    primary = cluster.primary
    primary.tag("before")
    cluster.wait_equal()
    for node in (cluster.replica, primary):
        copy = tmp_path / f"{node.name}.sqlite3"
        code = BACKUP.format(probe=PROBE, target=str(copy), writes=node is primary)
        node.succeed("shell", "--no-imports", "--command", code)
        with closing(sqlite3.connect(copy)) as database:
            assert database.execute("SELECT name FROM cluster_tag").fetchall() == [("before",)]
    cluster.wait_equal()
    assert [node.tags() for node in cluster.nodes] == [["before", "after"]] * 3


@pytest.mark.slow
def test_a_node_starts_after_its_site_has_opened_the_name_without_the_mount(start_cluster: MakeCluster) -> None:
    (node,) = start_cluster(1, tables=True).nodes
    node.tag("before")
    node.stop()
    node.succeed("shell", "--no-imports", "--command", OPEN)
    assert node.database().stat().st_size == 0
    node.start_and_wait()
    assert node.tags() == ["before"]
