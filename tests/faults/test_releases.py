"""An earlier release and this one side by side, in one cluster and on one node."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from tests.released import FIRST, SECOND, THIRD, unpack
from tests.support.applications import python
from tests.support.backups import wait_until_stored
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.health import problems
from tests.support.machine import ROOT, wait_until
from tests.support.node import Node
from tests.support.variants import releases_since, uvicorn_is_exhaustive
from tests.support.visitor import Outcome, Visitor

# Prints the directory of the package that it has loaded.
PACKAGE = "import os, signal, litefs_django as it; print(os.path.realpath(it.__path__[0]), flush=True); signal.pause()"
APPS = ["django.contrib.sessions", "litefs_django", "tests.support.project"]

Check = Callable[[Cluster], None]


def start(cluster: Cluster, release: Path, *options: str) -> None:
    """Start all nodes with an earlier release, which creates the tables. The first one has no standby to wait for."""
    for node in cluster.nodes:
        node.install(release)
        node.start(*options)
    for node in cluster.nodes:
        node.wait_ready()
    cluster.primary.succeed("migrate", "--run-syncdb")
    cluster.wait_equal()


def write_and_read(cluster: Cluster, visitor: Visitor, counts: Iterator[int]) -> None:
    """Write through each node, and read the new value from each. `counts` numbers the writes."""
    for node in cluster.others():
        node.wait_ready()
    for node in cluster.others():
        wrote = visitor.write(node)
        assert wrote.outcome is Outcome.ACKNOWLEDGED, wrote
        expected = next(counts)
        for other in cluster.others():
            read = visitor.read(other)
            assert (read.value, read.session) == (expected, expected), read
    cluster.wait_equal()


def wait_for_package(node: Node, release: Path) -> None:
    """Wait until the node's web server has loaded the package in this directory."""

    def has_loaded() -> bool:
        with suppress(OSError):
            reply = node.fetch("GET", "/read/?visitor=&hold=0")
            return reply.status == 200 and Path(reply.json["package"]).resolve().parent == release
        return False

    node.wait_for(has_loaded, f"{node.name} runs {release}")


def restart(node: Node, release: Path) -> None:
    node.stop()
    node.install(release)
    node.start_and_wait()


@pytest.fixture
def check() -> Check:
    """`write_and_read` with one visitor, whose cookies pass from one release to the other."""
    return partial(write_and_read, visitor=Visitor(), counts=count(1))


@pytest.fixture
def released(release: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of an earlier release. Tests share it, so that Python compiles it once."""
    directory = tmp_path_factory.getbasetemp() / f"release-{release}"
    return directory if directory.exists() else unpack(release, directory)


@pytest.fixture
def under_test(tmp_path: Path) -> Path:
    """A directory without the package, for `Node.install`. An old litefs_run may run its fusermount3 from there."""
    directory, helper = tmp_path / "under_test", Path("litefs_django/_litefs/install/fusermount.py")
    (directory / helper).parent.mkdir(parents=True)
    (directory / helper).symlink_to(ROOT / helper)
    return directory


@releases_since(FIRST)
@uvicorn_is_exhaustive
def test_nodes_upgrade_one_by_one_and_go_back(
    make_cluster: MakeCluster, check: Check, released: Path, under_test: Path, server: str
) -> None:
    cluster = make_cluster(3, server=server, django={"INSTALLED_APPS": APPS})
    start(cluster, released)
    check(cluster)
    first, last = cluster.replicas
    for node in (first, cluster.primary, last):
        restart(node, under_test)
        check(cluster)
        wait_for_package(node, ROOT)
    restart(first, released)
    check(cluster)
    wait_for_package(first, released)
    first.succeed("litefs_promote")  # `Cluster.promote` waits for a standby, which the first release lacks
    check(cluster)
    last.succeed("litefs_migrate", "--timeout=30")  # asks the old primary for evidence


@releases_since(THIRD)
def test_both_releases_judge_health(make_cluster: MakeCluster, check: Check, released: Path, under_test: Path) -> None:
    """A new node sees that the server of an old one hangs, and hands its role to the other old one."""
    cluster = make_cluster(server="gunicorn", django={"INSTALLED_APPS": APPS})
    start(cluster, released)
    old, (new, hanging) = cluster.primary, cluster.replicas
    restart(new, under_test)
    cluster.wait_settled()
    cluster.promote(new)
    check(cluster)
    cluster.wait_for(lambda: new.report()["healthy"] and old.report()["healthy"], "both releases find no problem")
    with hanging.paused("application"):
        new.wait_for(lambda: f"server of {hanging.name}" in problems(new), "the server is reported")
        assert new.stop() == 0
        assert cluster.wait_primary() is old


@releases_since(FIRST)
def test_old_supervisor_runs_new_code(
    make_cluster: MakeCluster, check: Check, released: Path, under_test: Path
) -> None:
    """A release is installed while litefs_run runs: its new processes load the new code. One node goes back."""
    cluster = make_cluster(2, server="gunicorn", django={"INSTALLED_APPS": APPS})

    def install(release: Path, package: Path, node: Node) -> None:
        node.install(release)
        os.kill(node.pid, signal.SIGHUP)
        wait_for_package(node, package)
        check(cluster)
        (lease,) = node.processes("lease")
        lease.kill()
        # Until then, there may be no primary.
        node.wait_for(lambda: not lease.is_running() and node.votes(), "the new lease process votes")
        check(cluster)
        node.crash_litefs()
        check(cluster)

    start(cluster, released, "--on-primary", shlex.join(python(PACKAGE)))
    check(cluster)
    for node in cluster.nodes:
        install(under_test, ROOT, node)
    replica = cluster.replica
    replica.succeed("litefs_members", "--add", replica.name)
    replica.succeed("litefs_promote")
    replica.wait_for_line(f"primary-1 | {ROOT}/litefs_django")
    check(cluster)
    install(released, released, replica)
    for node in cluster.nodes:
        assert node.stop() == 0


def stored_data(node: Node, *arguments: str, copy: Path | None = None) -> Any:
    """Run stored_data.py with the node's release, on its database or on a plain file."""
    environment = node.variables()
    if copy:
        environment = node.variables(NAME=str(copy)) | {"LITEFS_TEST_LITEFS": '{"ENABLED": false}'}
    command = [sys.executable, "-m", "tests.faults.stored_data", *arguments]
    output = subprocess.check_output(command, cwd=node.directory.parent, env=environment, timeout=100)
    return json.loads(output or "null")


def data_of(*names: str) -> dict[str, object]:
    """Return what stored_data.py shows once it has stored these names."""
    tasks = sorted([*names, *(f"{name} later" for name in names)])
    return {"files": dict.fromkeys(names, True), "tasks": tasks, "results": []}


@releases_since(SECOND)
def test_backup_files_and_tasks(
    make_cluster: MakeCluster, check: Check, released: Path, under_test: Path, tmp_path: Path
) -> None:
    """Each release reads what the other one has stored, and the new one continues the backup."""
    storages = {"default": {"BACKEND": "litefs_django.files.storage.DatabaseStorage"}}
    django = {"INSTALLED_APPS": [*APPS, "litefs_django.files"], "STORAGES": storages}
    # With the witness, the old node stays the primary while the other one restarts.
    cluster = make_cluster(witnesses=1, server="gunicorn", django=django, BACKUP=f"file://{tmp_path}/store")
    start(cluster, released)
    old, new = cluster.primary, cluster.replica
    stored_data(old, "store", "old")
    wait_until_stored(old)
    before = int(time.time()) + 1
    restart(new, under_test)
    wait_for_package(new, ROOT)
    wait_for_package(old, released)
    wait_until(lambda: time.time() > before + 1, "the second has passed")
    check(cluster)
    assert stored_data(new, "show") == data_of("old")

    cluster.wait_settled()
    new.succeed("litefs_promote")
    stored_data(new, "store", "new")
    wait_until_stored(new)
    cluster.wait_equal()
    assert new.is_primary()
    assert stored_data(old, "show") == data_of("new", "old")
    moment = datetime.fromtimestamp(before, UTC).isoformat()
    for node in (old, new):
        for options, expected in ((["--at", moment], data_of("old")), ([], data_of("new", "old"))):
            copy = tmp_path / f"{node.name}-{len(options)}.sqlite3"
            node.succeed("litefs_restore", "default", "--output", str(copy), *options)
            assert stored_data(node, "show", copy=copy) == expected
    assert stored_data(new, "run")["results"] == ["old", "new"]


def test_node_with_new_migrations_takes_the_role(start_cluster: MakeCluster) -> None:
    """A new release of the project, as in a rolling update."""
    first = start_cluster(witnesses=1).primary
    assert first.stop() == 0
    first.django["MORE_APPS"] = ["django.contrib.sites"]
    first.start_and_wait("--migrate")
    assert first.found("so this node takes the primary role")
    assert first.found("Applying sites.0001_initial")
