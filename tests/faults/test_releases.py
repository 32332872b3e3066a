"""Upgrades from earlier releases with all nodes stopped, and the refusal of their nodes and supervisors."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from litefs_django._litefs.too_old import OLD_SUPERVISOR, UPGRADE_HINT
from tests.released import FIRST, LAST, SECOND, unpack
from tests.support.backups import wait_until_stored
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.health import wait_until_healthy
from tests.support.machine import wait_until
from tests.support.node import Node
from tests.support.stored_data import WITH_UPLOADS, data_of, stored_data
from tests.support.variants import exhaustive, releases_since
from tests.support.visitor import Outcome, Visitor

APPS = ["django.contrib.sessions", "litefs_django", "tests.support.project"]

Check = Callable[[Cluster], None]


def start(cluster: Cluster, release: Path) -> None:
    """Start all nodes with an earlier release, which creates the tables. The first one has no standby to wait for."""
    for node in cluster.nodes:
        node.install(release)
        node.start()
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
    """A directory without the package, for `Node.install`."""
    directory = tmp_path / "under_test"
    directory.mkdir()
    return directory


@releases_since(FIRST)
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


@releases_since(SECOND)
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


@pytest.mark.parametrize("release", [exhaustive(FIRST), LAST])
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


@pytest.mark.parametrize("release", [exhaustive(FIRST), LAST])
def test_older_supervisor_is_refused(make_cluster: MakeCluster, released: Path, under_test: Path) -> None:
    """This release is installed while litefs_run runs. After the upgrade, the earlier one is."""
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
    node.install(released)
    assert node.run_command("shell", "--command", write).returncode == 1
    assert node.query("SELECT name FROM sqlite_master WHERE name = 'refused'") == []


@pytest.mark.exhaustive
def test_node_with_new_migrations_takes_the_role(start_cluster: MakeCluster) -> None:
    """A new release of the project, as in a rolling update."""
    first = start_cluster(witnesses=1).primary
    assert first.stop() == 0
    first.django["MORE_APPS"] = ["django.contrib.sites"]
    first.start_and_wait("--migrate")
    assert first.found("so this node takes the primary role")
    assert first.found("Applying sites.0001_initial")
