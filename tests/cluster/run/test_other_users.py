"""Other users of the machine, with and without access to the databases."""

import os
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.cluster.run.starting import run_once
from tests.support.applications import IDLE, SETUP, python
from tests.support.cluster import Cluster
from tests.support.fixtures import LONG_LEASE
from tests.support.node import Node

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")]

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
APPLICATION = f"""{SETUP}
from django.db import OperationalError
from litefs_django.db.backends.sqlite3 import database_file
Tag.objects.create(name="by root"); connection.close()  # imports modules that the user nobody cannot read
database_file._node_file.cache_clear()
database_file._located.clear()
from litefs_django.conf import site_conf
from litefs_django.ipc import overload
run_path = site_conf.get_settings().run_path
{BECOME_NOBODY}
overload.record(run_path, 7, {{}}, {{}}); print("refused:", overload.read(run_path).refused, flush=True)
try:
    Tag.objects.create(name="by nobody"); print("tags:", Tag.objects.count(), flush=True)
except OperationalError as error:
    print("error:", error, flush=True)
"""


@pytest.fixture
def node() -> Iterator[Node]:
    """A node in a directory that every user may enter, unlike tmp_path."""
    with TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        (node,) = Cluster(Path(directory), 1, LEASE_TTL=LONG_LEASE, METRICS={}).nodes
        yield node
        node.clean_up()


def opened_by_nobody(*paths: Path) -> list[str]:
    command = [sys.executable, "-c", OPEN, *map(str, paths)]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()


@pytest.mark.slow
def test_other_users_cannot_open_or_lock_files(node: Node) -> None:
    directories = (node.mount, node.data, node.run_path)
    for directory in directories:
        directory.mkdir(parents=True)
        directory.chmod(0o755)  # as systemd's RuntimeDirectory=, and new volumes
    node.start_and_wait(application=python(SETUP + IDLE))
    files = [path for directory in directories for path in directory.rglob("*")]
    assert {"db.sqlite3", "db.sqlite3.writer_lock", "node", "control"} <= {path.name for path in files}
    assert opened_by_nobody(*directories, *files) == []
    assert node.stop() == 0
    # A lock on one of them would prevent the next start.
    assert opened_by_nobody(*directories) == []


@pytest.mark.exhaustive
def test_application_in_the_group_of_litefs_run(node: Node) -> None:
    """Like gunicorn with --user, under systemd with Group=."""
    node.litefs["ALLOW_OTHER"] = True
    node.directory.mkdir()
    os.chown(node.directory, 0, NOBODY)
    node.directory.chmod(0o750)
    run_once(node, application=python(APPLICATION), group=NOBODY)
    assert node.found("app | tags: 2")
    assert node.found("app | refused: 7")
    assert stat.S_IMODE(node.run_path.stat().st_mode) == 0o750


@pytest.mark.exhaustive
@pytest.mark.parametrize("allow_other", [False, True])
def test_application_without_access(node: Node, allow_other: bool) -> None:
    node.litefs["ALLOW_OTHER"] = allow_other
    run_once(node, application=python(APPLICATION))
    (line,) = node.found("app | error: ")
    assert f"User {NOBODY} has no access to {node.run_path}" in line
    assert 'LITEFS["ALLOW_OTHER"]' in line
