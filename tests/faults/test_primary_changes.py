"""Changes of the primary in which a node is stopped, killed or suspended."""

import re
from contextlib import ExitStack, nullcontext

import pytest

from litefs_django.cluster.replication import unreplicated
from litefs_django.cluster.replication.unreplicated_saver import OWN_START
from litefs_django.system.errors import SupervisorError
from litefs_django.system.file_lock import commit_lock_path
from tests.support.cluster import Cluster
from tests.support.commands import Running
from tests.support.connections import run_python
from tests.support.fixtures import MakeCluster
from tests.support.locks import held
from tests.support.node import DATABASE
from tests.support.switchovers import assert_unharmed
from tests.support.tags import create_tags
from tests.support.variants import exhaustive

pytestmark = pytest.mark.django_db(databases=[])

ASK = "from litefs_django import is_primary, primary; print(is_primary(), getattr(primary(), 'name', None))"


@pytest.fixture
def cluster(shared_cluster: MakeCluster) -> Cluster:
    """Three nodes with the default LEASE_TTL. Any of them can fail."""
    cluster = shared_cluster()
    cluster.wait_voting()
    return cluster


def wait_until_compared(cluster: Cluster) -> None:
    """Wait until all replicas have compared their transactions with the primary's."""
    marks = [node.data / "raft" / OWN_START for node in cluster.replicas]
    cluster.wait_for(lambda: not any(mark.exists() for mark in marks), "all replicas have finished")


@pytest.mark.exhaustive
def test_planned_changes_leave_no_unreplicated_transactions(start_cluster: MakeCluster) -> None:
    cluster = start_cluster()  # after the failures of other tests, a node saves transactions as a precaution
    for node in cluster.nodes * 2:
        cluster.promote(node)
        create_tags(node, node.name)
        wait_until_compared(cluster)
    for node in cluster.nodes[1:]:  # a former primary, then the primary
        cluster.wait_voting()
        assert node.stop() == 0
        node.assert_nothing_left()
        with pytest.raises(SupervisorError, match=f"did not answer.* {cluster.primary.name} is still the primary."):
            cluster.promote(node)
        create_tags(cluster.primary, "meanwhile")
        cluster.start()
        wait_until_compared(cluster)
    assert not any((node.data / unreplicated.DIRECTORY).exists() for node in cluster.nodes)


@pytest.mark.exhaustive
@pytest.mark.parametrize("moment", [exhaustive("catch up"), "handing the lease"])
@pytest.mark.parametrize("killed", ["primary", "target"])
def test_node_is_killed_during_a_switchover(cluster: Cluster, killed: str, moment: str) -> None:
    primary, target = cluster.primary, cluster.replica
    create_tags(primary, "before")
    with ExitStack() as stack:
        with held(commit_lock_path(primary.run_path, DATABASE)) if moment == "catch up" else nullcontext():
            command = stack.enter_context(Running(primary, "litefs_promote", target.name))
            command.next_line(moment)
            (primary if killed == "primary" else target).kill("all")
        output, code = "".join(command.process.stdout or ()), command.process.wait()
    assert (code == 0) == ("is the primary now." in output)
    if (killed, moment) == ("target", "catch up"):
        assert code == 1
        assert re.search(f"did not answer.* {primary.name} is still the primary.", output), output
        assert primary.is_primary()
    create_tags(cluster.wait_settled(), "meanwhile")
    cluster.start()
    assert_unharmed(cluster, "before", "meanwhile")


def test_is_primary_on_a_suspended_primary(cluster: Cluster) -> None:
    """Supervisor and lease process are suspended, so LiteFS does not notice that it was replaced."""
    old, others = cluster.primary, cluster.replicas
    with old.paused("lease", "supervisor"):
        new = cluster.wait_settled(others)
        assert old.detector.is_primary(DATABASE), "LiteFS has not noticed"
        assert run_python(old, ASK).startswith("False")
        for node in others:
            assert run_python(node, ASK) == f"{node is new} {new.name}\n"
