"""Other users of the machine, with and without access to the databases."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.cluster.run.applications import python
from tests.cluster.run.nodes import SupervisedNode, static_nodes
from tests.machine import SECRET

pytestmark = [pytest.mark.cluster, pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")]

NOBODY = 65534
BECOME_NOBODY = f"import os; os.setgroups([]); os.setgid({NOBODY}); os.setuid({NOBODY})\n"
# Prints the paths that the user nobody can open. Whoever can open a file can lock it.
OPEN = f"""{BECOME_NOBODY}
import sys
for path in sys.argv[1:]:
    try:
        os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        print(path)
    except OSError:
        pass
"""
APPLICATION = f"""
import django; django.setup()
from django.contrib.auth.models import Group
from django.db import OperationalError, connection
from litefs_django.db.backends.sqlite3 import database_file
Group.objects.create(name="by root"); connection.close()  # imports modules that the user nobody cannot read
database_file._node_file.cache_clear()
database_file._located.clear()
{BECOME_NOBODY}
try:
    Group.objects.create(name="by nobody"); print("groups:", Group.objects.count(), flush=True)
except OperationalError as error:
    print("error:", error, flush=True)
"""


@pytest.fixture
def node(litefs_binary: Path) -> Iterator[SupervisedNode]:
    """A node in a directory that every user may enter, unlike tmp_path."""
    with TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        with static_nodes(1, Path(directory), litefs_binary, SECRET=SECRET, METRICS={})[0] as node:
            yield node


def opened_by_nobody(*paths: Path) -> list[str]:
    command = [sys.executable, "-c", OPEN, *map(str, paths)]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()


@pytest.mark.slow
def test_other_users_cannot_open_or_lock_files(node: SupervisedNode) -> None:
    directories = (node.mount, node.data, node.run_path)
    for directory in directories:
        directory.mkdir(parents=True)
        directory.chmod(0o755)  # as systemd's RuntimeDirectory=, and new volumes
    node.start_and_wait("--migrate")
    files = [path for directory in directories for path in directory.rglob("*")]
    assert {"db.sqlite3", "db.sqlite3.writer_lock", "node", "control"} <= {path.name for path in files}
    assert opened_by_nobody(*directories, *files) == []
    assert node.stop() == 0
    # A lock on one of them would prevent the next start.
    assert opened_by_nobody(*directories) == []


@pytest.mark.slow
def test_application_in_the_group_of_litefs_run(node: SupervisedNode) -> None:
    """Like gunicorn with --user, under systemd with Group=."""
    node.litefs["ALLOW_OTHER"] = True
    node.directory.mkdir()
    os.chown(node.directory, 0, NOBODY)
    node.directory.chmod(0o750)
    node.start("--migrate", application=python(APPLICATION), group=NOBODY)
    assert node.wait() == 0, node.output()
    assert node.found("app | groups: 2")
    assert stat.S_IMODE(node.run_path.stat().st_mode) == 0o750


@pytest.mark.slow
@pytest.mark.parametrize("allow_other", [False, True])
def test_application_without_access(node: SupervisedNode, allow_other: bool) -> None:
    node.litefs["ALLOW_OTHER"] = allow_other
    node.start("--migrate", application=python(APPLICATION))
    assert node.wait() == 0, node.output()
    (line,) = node.found("app | error: ")
    assert f"User {NOBODY} has no access to {node.run_path}" in line
    assert 'LITEFS["ALLOW_OTHER"]' in line
