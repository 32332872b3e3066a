"""litefs_run without a directory for temporary files, as in a container with a read-only root."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.cluster.run.applications import python
from tests.cluster.run.conftest import StartNodes
from tests.cluster.run.nodes import SupervisedNode

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root may mount a read-only file system"),
]

# Makes everything read-only for a command, except the directory that is the first argument.
READ_ONLY_ROOT = """
mount --bind "$1" "$1" && mount -t tmpfs -o ro none /var/tmp && mount --rbind /tmp /tmp &&
mount -o remount,bind,ro /tmp && mount -o remount,bind,ro / && cd / && shift && exec "$@"
"""

SORTS = """
import os, sqlite3, tempfile, time
print("TMPDIR", os.environ.get("TMPDIR"), flush=True)
tempfile.TemporaryFile().close()
rows = sqlite3.connect(":memory:").execute(
    "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 500) SELECT randomblob(20000) x FROM n ORDER BY x"
)
print(len(rows.fetchall()), "rows sorted", flush=True)
time.sleep(60)
"""

SORTS_ON_LITEFS = """
import django; django.setup()
from django.db import DatabaseError, connection
with connection.cursor() as cursor:
    try:
        cursor.execute(
            "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 500) "
            "SELECT randomblob(20000) x FROM n ORDER BY x"
        )
    except DatabaseError as error:
        print(error)
"""


def read_only_root(node: SupervisedNode) -> list[str]:
    node.directory.mkdir(exist_ok=True)
    return ["unshare", "--mount", "--propagation=private", "sh", "-c", READ_ONLY_ROOT, "sh", str(node.directory)]


@pytest.mark.slow
@pytest.mark.parametrize("allow_other", [False, True])
def test_the_application_gets_a_directory(start_nodes: StartNodes, allow_other: bool) -> None:
    (node,) = start_nodes(1, ALLOW_OTHER=allow_other)
    node.environment.pop("TMPDIR", None)
    node.start(application=python(SORTS), prefix=read_only_root(node))
    directory = (node.run_path if allow_other else node.data) / "tmp"
    node.wait_for_line(f"TMPDIR {directory}")
    node.wait_for_line("500 rows sorted")
    (directory / "upload").touch()
    assert node.stop() == 0
    node.start_and_wait(prefix=read_only_root(node))
    assert list(directory.iterdir()) == []


@pytest.mark.slow
def test_other_commands(node: SupervisedNode) -> None:
    """They do not get TMPDIR from litefs_run."""
    node.environment.pop("TMPDIR", None)
    prefix = read_only_root(node)
    node.start_and_wait(prefix=prefix)
    enter = ["nsenter", f"--target={node.pid}", "--mount", sys.executable]

    def run(*arguments: str) -> str:
        return subprocess.run([*enter, *arguments], env=node.environment, capture_output=True, text=True).stdout

    assert "(litefs_django.W010) User 0 cannot create temporary files" in run(str(node.manage), "litefs_check")
    assert "Set the environment variable TMPDIR" in run("-c", SORTS_ON_LITEFS)
