"""An earlier release and this one side by side, and upgrades from older releases with all nodes stopped."""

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

from litefs_django._litefs.too_old import OLD_SUPERVISOR, UPGRADE_HINT
from tests.released import FIRST, LAST, NEWEST_REFUSED, SECOND, unpack
from tests.support.applications import python
from tests.support.backups import wait_until_stored
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.health import problems, wait_until_healthy
from tests.support.machine import ROOT, wait_until
from tests.support.node import Node
from tests.support.variants import accepted_releases, exhaustive, older_releases, uvicorn_is_exhaustive
from tests.support.visitor import Outcome, Visitor

# Prints the directory of the package that it has loaded.
PACKAGE = "import os, signal, litefs_django as it; print(os.path.realpath(it.__path__[0]), flush=True); signal.pause()"
APPS = ["django.contrib.sessions", "litefs_django", "tests.support.project"]
WITH_UPLOADS = {
    "INSTALLED_APPS": [*APPS, "litefs_django.files"],
    "STORAGES": {"default": {"BACKEND": "litefs_django.files.storage.DatabaseStorage"}},
}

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


def upgrade_all(cluster: Cluster, under_test: Path) -> None:
    """Stop all nodes, and start this release on their data."""
    for node in cluster.nodes:
        node.stop()
    for node in cluster.nodes:
        node.install(under_test)
        node.start()
    for node in cluster.nodes:
        node.wait_ready()
    cluster.wait_settled()


@pytest.fixture
def release() -> str:
    """The earlier release of a test without this parameter."""
    return LAST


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


@accepted_releases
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
    first.succeed("litefs_promote")
    check(cluster)
    last.succeed("litefs_migrate", "--timeout=30")  # asks the old primary for evidence


@pytest.mark.exhaustive
@accepted_releases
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


@accepted_releases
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


@accepted_releases
def test_backup_files_and_tasks(
    make_cluster: MakeCluster, check: Check, released: Path, under_test: Path, tmp_path: Path
) -> None:
    """Each release reads what the other one has stored, and the new one continues the backup."""
    # With the witness, the old node stays the primary while the other one restarts.
    cluster = make_cluster(witnesses=1, server="gunicorn", django=WITH_UPLOADS, BACKUP=f"file://{tmp_path}/store")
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


@older_releases(FIRST)
def test_all_nodes_stop_and_upgrade(make_cluster: MakeCluster, check: Check, released: Path, under_test: Path) -> None:
    """The databases, Raft's files, the record of the in-sync nodes and the visitor's cookies remain valid."""
    cluster = make_cluster(3, server="gunicorn", django={"INSTALLED_APPS": APPS})
    start(cluster, released)
    check(cluster)
    cluster_id = cluster.primary.lease_status()["state"]["cluster_id"]
    upgrade_all(cluster, under_test)
    check(cluster)
    assert cluster.primary.lease_status()["state"]["cluster_id"] == cluster_id
    wait_until_healthy(cluster.primary)
    cluster.promote(cluster.replicas[0])
    check(cluster)


@older_releases(SECOND)
def test_backup_files_and_tasks_of_an_older_release(
    make_cluster: MakeCluster, released: Path, under_test: Path, tmp_path: Path
) -> None:
    """This release reads what the older one has stored, and continues the backup."""
    cluster = make_cluster(2, server="gunicorn", django=WITH_UPLOADS, BACKUP=f"file://{tmp_path}/store")
    start(cluster, released)
    stored_data(cluster.primary, "store", "old")
    wait_until_stored(cluster.primary)
    before = int(time.time()) + 1
    upgrade_all(cluster, under_test)
    wait_until(lambda: time.time() > before + 1, "the second has passed")
    primary = cluster.primary
    assert stored_data(primary, "show") == data_of("old")
    stored_data(primary, "store", "new")
    wait_until_stored(primary)
    moment = datetime.fromtimestamp(before, UTC).isoformat()
    for options, expected in ((["--at", moment], data_of("old")), ([], data_of("new", "old"))):
        copy = tmp_path / f"copy-{len(options)}.sqlite3"
        primary.succeed("litefs_restore", "default", "--output", str(copy), *options)
        assert stored_data(primary, "show", copy=copy) == expected
    assert stored_data(primary, "run")["results"] == ["old", "new"]


@pytest.mark.parametrize("release", [exhaustive(FIRST), exhaustive(NEWEST_REFUSED)])
def test_older_nodes_are_refused(make_cluster: MakeCluster, released: Path, under_test: Path) -> None:
    """An admin upgrades one node after the other. The old primary has a write that the upgraded nodes lack."""
    cluster = make_cluster(witnesses=1, django={"INSTALLED_APPS": APPS})
    start(cluster, released)
    old, new = cluster.primary, cluster.replica
    (witness,) = [node for node in cluster.nodes if node.is_witness]

    def upgrade(node: Node) -> None:
        node.stop()
        node.install(under_test)
        node.start()

    refusal = f"{old.name} runs a version of litefs_django that is too old for this one. {UPGRADE_HINT}"
    upgrade(new)
    new.wait_for_line(f"Refused {old.name}: {refusal}")
    status = new.run_command("litefs_status")
    assert status.returncode == 1
    assert refusal in status.stdout
    old.tag("only on the old primary")
    upgrade(witness)
    new.wait_for(lambda: new.lease_status().get("refusal"), "the upgraded majority leaves the lease free")
    assert not new.is_primary()
    upgrade(old)
    assert cluster.wait_settled() is old
    cluster.wait_equal()
    assert new.tags() == ["only on the old primary"]


@pytest.mark.parametrize("release", [exhaustive(FIRST), exhaustive(NEWEST_REFUSED)])
def test_older_supervisor_is_refused(make_cluster: MakeCluster, released: Path, under_test: Path) -> None:
    """This release is installed while litefs_run runs."""
    cluster = make_cluster(1, election="raft", server="gunicorn", django={"INSTALLED_APPS": APPS})
    start(cluster, released)
    (node,) = cluster.nodes

    def is_not_ready() -> bool:
        with suppress(OSError):
            reply = node.fetch("GET", "/litefs/readiness")
            return (reply.status, reply.json["reason"]) == (503, OLD_SUPERVISOR)
        return False

    node.install(under_test)
    write = "from django.db import connection; connection.cursor().execute('CREATE TABLE refused (a)')"
    for command in (["litefs_status"], ["litefs_check"], ["litefs_reload"], ["shell", "--command", write]):
        ended = node.run_command(*command)
        assert ended.returncode == 1
        assert OLD_SUPERVISOR in ended.stdout
    assert node.query("SELECT name FROM sqlite_master WHERE name = 'refused'") == []
    node.application_process().send_signal(signal.SIGHUP)
    node.wait_for(is_not_ready, "the new workers name the reason")
    (lease,) = node.processes("lease")
    lease.kill()
    node.wait_for_line(f"lease | {OLD_SUPERVISOR}")
    upgrade_all(cluster, under_test)
    node.tag("saved")


@pytest.mark.exhaustive
def test_node_with_new_migrations_takes_the_role(start_cluster: MakeCluster) -> None:
    """A new release of the project, as in a rolling update."""
    first = start_cluster(witnesses=1).primary
    assert first.stop() == 0
    first.django["MORE_APPS"] = ["django.contrib.sites"]
    first.start_and_wait("--migrate")
    assert first.found("so this node takes the primary role")
    assert first.found("Applying sites.0001_initial")
