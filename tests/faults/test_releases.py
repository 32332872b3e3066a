"""The refusal of an earlier release's nodes and supervisors. cluster/test_frozen_data.py opens their data."""

import signal
from contextlib import suppress
from pathlib import Path

import pytest

from litefs_django.system.errors import OTHER_SUPERVISOR, UPGRADE_HINT
from tests.released import LAST, unpack
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.messages import TAKES_ROLE
from tests.support.node import Node
from tests.support.variants import runs_last_release

APPS = ["django.contrib.sessions", "litefs_django", "tests.support.project"]

pytestmark = runs_last_release


def start(cluster: Cluster, release: Path) -> None:
    """Start all nodes with an earlier release, which creates the tables."""
    for node in cluster.nodes:
        node.install(release)
        node.start()
    for node in cluster.nodes:
        node.wait_ready()
    cluster.primary.succeed("migrate", "--run-syncdb")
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
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of the earlier release. Tests share it, so that Python compiles it once."""
    directory = tmp_path_factory.getbasetemp() / f"release-{LAST}"
    return directory if directory.exists() else unpack(LAST, directory)


@pytest.fixture
def under_test(tmp_path: Path) -> Path:
    """A directory without the package, for `Node.install`."""
    directory = tmp_path / "under_test"
    directory.mkdir()
    return directory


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

    upgrade(new)
    new.wait_for(lambda: any(UPGRADE_HINT in line for line in new.found(f"Refused {old.name}: ")), "it refuses")
    status = new.run_command("litefs_status")
    assert status.returncode == 1
    assert any(old.name in line and UPGRADE_HINT in line for line in status.stdout.splitlines())
    old.tag("only on the old primary")
    upgrade(witness)
    new.wait_for(lambda: new.lease_status().get("refusal"), "the upgraded majority leaves the lease free")
    assert not new.is_primary()
    upgrade(old)
    assert cluster.wait_settled() is old
    cluster.wait_equal()
    assert new.tags() == ["only on the old primary"]


def test_older_supervisor_is_refused(make_cluster: MakeCluster, released: Path, under_test: Path) -> None:
    """This release is installed while litefs_run runs. After the upgrade, the earlier one is."""
    cluster = make_cluster(1, election="raft", server="gunicorn", django={"INSTALLED_APPS": APPS})
    start(cluster, released)
    (node,) = cluster.nodes

    def is_not_ready() -> bool:
        with suppress(OSError):
            answer = node.fetch("GET", "/litefs/readiness")
            return answer.status == 503 and OTHER_SUPERVISOR in answer.text
        return False

    node.install(under_test)
    write = "from django.db import connection; connection.cursor().execute('CREATE TABLE refused (a)')"
    for command in (["litefs_status"], ["litefs_check"], ["litefs_reload"], ["shell", "--command", write]):
        ended = node.run_command(*command)
        assert ended.returncode == 1
        assert OTHER_SUPERVISOR in ended.stdout
    assert node.query("SELECT name FROM sqlite_master WHERE name = 'refused'") == []
    node.application_process().send_signal(signal.SIGHUP)
    node.wait_for(is_not_ready, "the new workers are not ready")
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
    assert first.found(f"so {TAKES_ROLE}")
    assert first.found("Applying sites.0001_initial")
