"""Management commands that depend on the supervisor, or during which the primary changes."""

import re
import shutil
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.commands import Running, check, errors_in, level, of, succeed
from tests.support.fixtures import MakeCluster
from tests.support.machine import wait_until
from tests.support.migrations import SLOW, project
from tests.support.plain import make_file, names_everywhere, tables, write
from tests.support.project.prepare import prepared_database


@pytest.mark.exhaustive
def test_check_of_a_healthy_cluster(start_cluster: MakeCluster) -> None:
    nodes = start_cluster(2, election="static").nodes
    for node in nodes:
        code, found = check(node)
        assert (code, errors_in(found)) == (0, [])
        for subject in ("machine", "binary", "directories", "supervisor", "mount", "cluster", "clocks", "disk"):
            assert level(found, subject) == "ok", subject
        assert of(found, "supervisor")["message"] == "litefs_run and LiteFS are running"
        pid = node.litefs_process().pid
        assert of(found, "port")["message"].startswith("the lease process listens on")
        assert of(found, "mount")["message"].endswith(f"(process {pid})")
        others = {other.name: level(found, other.name) for other in nodes if other is not node}
        assert set(others.values()) == {"ok"}
        # One machine has one clock.
        assert re.match(r"differ by at most [01]\.\d s", of(found, "clocks")["message"])
        assert "free for DATA_PATH" in of(found, "disk")["message"]
        assert level(found, "migrations") == "ok"


@pytest.mark.exhaustive
def test_check_of_a_litefs_that_cannot_be_started_again(make_cluster: MakeCluster, tmp_path: Path) -> None:
    (node,) = make_cluster(1, election="static").nodes
    mine = tmp_path / "litefs"
    shutil.copy(node.litefs["BINARY"], mine)
    node.litefs["BINARY"] = str(mine)
    node.start_and_wait()
    litefs = node.litefs_process()
    (tmp_path / "broken").write_text("#!/bin/sh\n[ $1 = version ] && echo 'LiteFS v0.5.14, commit=x' && exit\nexit 1\n")
    (tmp_path / "broken").chmod(0o755)
    (tmp_path / "broken").replace(mine)
    litefs.kill()
    node.wait_for(lambda: not node.is_up(), "the node file says that LiteFS is down")
    _, found = check(node)
    assert level(found, "supervisor") == "error"
    assert "litefs_run is running, but LiteFS is down" in of(found, "supervisor")["message"]


def test_check_of_a_supervisor_that_was_killed(make_cluster: MakeCluster) -> None:
    (node,) = make_cluster(1, election="static").nodes
    node.start_and_wait()
    litefs = node.litefs_process()
    node.kill()
    litefs.wait(20)
    wait_until(lambda: node.node_file.generation() is None, "the node file is old")
    _, found = check(node)
    assert level(found, "supervisor") == "warning"
    assert "litefs_run is not running" in of(found, "supervisor")["message"]
    assert level(found, "mount") == "error"


@pytest.mark.slow
def test_the_roles_change_during_a_migration(cluster: Cluster, tmp_path: Path) -> None:
    """The primary that loses its role waits. The replica that has waited migrates instead."""
    first, second, env = cluster.primary, cluster.replica, project(tmp_path, SLOW)
    with Running(first, "litefs_migrate", env=env) as migrating, Running(second, "litefs_migrate", env=env) as waiting:
        assert "lacks cluster.0001_initial" in waiting.next_line()
        migrating.wait_until((tmp_path / "changes" / "begun").exists, "it is in the middle")
        cluster.hand_off(second)
        (tmp_path / "changes" / "go").touch()
        assert f"node {first.name!r}" in migrating.next_line("Waiting: ")
        for code, said in (waiting.end(), migrating.end()):
            assert code == 0, said
    cluster.wait_equal()
    assert all("made" in tables(node) for node in cluster.nodes)
    write(second, "DROP TABLE made")
    write(second, "DELETE FROM django_migrations WHERE app = 'cluster'")


# An import that waits for input when it has copied the old content.
IMPORT = """
from django.core.management import call_command
from litefs_django.data import importing
importing._keep = lambda *args, keep=importing._keep: (keep(*args), input("kept"))[0]
call_command("litefs_import", "default", {file!r}, interactive=False)
"""


@pytest.mark.exhaustive
def test_the_primary_changes_during_an_import(cluster: Cluster, tmp_path: Path) -> None:
    """No commit is in progress, so that nothing is lost."""
    first, second, file = cluster.primary, cluster.replica, tmp_path / "file"
    file.write_bytes(prepared_database())
    make_file(file, "new")
    copies = set(first.data.glob("replaced/*"))
    with Running(first, "shell", "-v0", "--command", IMPORT.format(file=str(file))) as importing:
        importing.wait_for_question("kept")
        cluster.hand_off(second)
        code, said = importing.end("\n")
    assert code == 1
    assert f"node {first.name!r}" in said
    assert said.endswith(" Nothing was imported.\n")
    assert set(first.data.glob("replaced/*")) == copies
    assert cluster.wait_settled() is second
    succeed(second, "litefs_import", "default", file, "--noinput")
    assert names_everywhere(cluster) == ["new"]
    write(second, "DROP TABLE t")
