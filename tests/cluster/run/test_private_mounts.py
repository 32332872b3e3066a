"""litefs_run with mounts of its own: a container's read-only root, or PrivateTmp=yes in a systemd unit."""

import os

import pytest

from tests.support.applications import python
from tests.support.node import Node

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can create a mount namespace")

# Makes everything read-only for a command, except the directory that is the first argument.
READ_ONLY_ROOT = """
mount --bind "$1" "$1" && mount -t tmpfs -o ro none /var/tmp && mount --rbind /tmp /tmp &&
mount -o remount,bind,ro /tmp && mount -o remount,bind,ro / && cd / && shift && exec "$@"
"""

# SQLite needs a temporary file for this.
SORT = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 500) SELECT randomblob(20000) FROM n ORDER BY 1"
SORTS = f"""
import os, sqlite3, tempfile, time
print("TMPDIR", os.environ.get("TMPDIR"), flush=True)
tempfile.TemporaryFile().close()
print(len(sqlite3.connect(":memory:").execute({SORT!r}).fetchall()), "rows sorted", flush=True)
time.sleep(60)
"""

SORTS_ON_LITEFS = f"""
from django.db import DatabaseError, connection
try:
    connection.cursor().execute({SORT!r})
except DatabaseError as error:
    print(error)
"""


def read_only_root(node: Node) -> list[str]:
    node.directory.mkdir(exist_ok=True)
    return ["unshare", "--mount", "--propagation=private", "sh", "-c", READ_ONLY_ROOT, "sh", str(node.directory)]


@pytest.mark.exhaustive
@pytest.mark.parametrize("allow_other", [False, True])
def test_the_application_gets_a_temporary_directory(node: Node, allow_other: bool) -> None:
    node.litefs["ALLOW_OTHER"] = allow_other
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
def test_other_commands(node: Node) -> None:
    """Outside of the namespace they see no mount, and inside they get no TMPDIR. They explain both."""
    node.environment.pop("TMPDIR", None)
    node.start_and_wait(prefix=read_only_root(node))
    for command in (["clearsessions"], ["litefs_on_primary", "check"]):
        outside = node.run_command(*command)
        assert outside.returncode != 0
        assert "litefs_run is running, but this process does not see its mount." in outside.stdout
    node.prefix = ["nsenter", f"--target={node.pid}", "--mount"]
    node.succeed("litefs_on_primary", "check")
    assert "(litefs_django.W010) User 0 cannot create temporary files" in node.run_command("litefs_check").stdout
    assert "Set the environment variable TMPDIR" in node.succeed("shell", "-c", SORTS_ON_LITEFS)
