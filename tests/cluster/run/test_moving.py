"""Moving a plain SQLite project to a cluster, with the steps of docs/howto/move.md."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.node import Node
from tests.support.plain import make_file, names_in
from tests.support.project.prepare import prepared_database


@pytest.mark.slow
def test_move_a_project(start_cluster: MakeCluster, tmp_path: Path) -> None:
    file = tmp_path / "plain.sqlite3"
    file.write_bytes(prepared_database())
    plain = Node({"NODE": "plain", "ENABLED": False}, tmp_path / "plain")
    plain.django["DATABASE"] = {"NAME": str(file)}
    plain.tag("of the plain project")

    cluster = start_cluster(2, LEASE_TTL=LONG_LEASE)
    assert "integrity check passed" in cluster.primary.succeed("litefs_import", "default", str(file), "--noinput")
    assert "No migrations to apply." in cluster.primary.succeed("litefs_migrate")
    cluster.replica.succeed("litefs_migrate", "--check")

    file.unlink()
    cluster.replica.succeed("litefs_export", "default", str(file))
    assert plain.succeed("shell", "-v0", "-c", "print(Tag.objects.get())") == "of the plain project\n"


@pytest.mark.exhaustive
def test_stop_during_an_import(node: Node, tmp_path: Path) -> None:
    """The import fails and changes nothing."""
    node.start_and_wait()
    node.succeed("litefs_import", "default", str(make_file(tmp_path / "first", "old")))
    large = make_file(tmp_path / "large", "new", size=80_000_000)
    command = [sys.executable, str(node.manage), "litefs_import", "default", str(large), "--noinput"]
    with node.popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as importing:
        node.wait_for(lambda: any((node.data / "replaced").glob("db.sqlite3-*")), "it imports")
        node.stop()
        output, _ = importing.communicate(timeout=60)
    assert importing.returncode == 1
    (copy,) = (node.data / "replaced").glob("db.sqlite3-*")
    assert str(copy) in output
    node.assert_nothing_left()
    node.start_and_wait()
    assert names_in(node.database()) == ["old"]
