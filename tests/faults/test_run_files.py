"""Files of RUN_PATH are removed while the node runs."""

import shutil
from contextlib import closing

import pytest
from django.db import OperationalError

from litefs_django.cluster.standby import outcomes
from litefs_django.health.status.collecting import cluster_status
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections
from tests.support.fixtures import MakeCluster
from tests.support.node import Node
from tests.support.project.models import Tag


@pytest.fixture
def with_witness(shared_cluster: MakeCluster) -> Cluster:
    return shared_cluster(witnesses=1)


def files(node: Node) -> dict[str, int]:
    """Return the mode of each file. The outcomes are left out: only a new lease creates that file."""
    paths = (node.run_path, *node.run_path.glob("[!.]*"))
    return {path.name: path.stat().st_mode for path in paths if path.name != outcomes.NAME}


def wait_until_healthy(cluster: Cluster, node: Node) -> None:
    """Wait until all nodes vote, and litefs_status finds no problem on this one."""
    cluster.wait_for(lambda: all(each.votes() for each in cluster.nodes), "all nodes vote")
    cluster.wait_for(lambda: cluster_status(node.settings).is_healthy, "the cluster is healthy")


def test_without_the_state_of_the_standby_nothing_is_written(
    with_witness: Cluster, django_connection: DjangoConnections
) -> None:
    primary = with_witness.primary
    with primary.remounting(), primary.paused("supervisor"):  # it would create the file again
        (primary.run_path / "received").unlink()
        with (
            closing(django_connection(primary)) as connection,
            pytest.raises(OperationalError, match="Nothing was written: cannot read the state of the standby"),
        ):
            Tag.objects.using(connection.alias).create(name="refused")
    wait_until_healthy(with_witness, primary)
    with_witness.primary.tag("accepted")
    assert with_witness.primary.tags() == ["accepted"]


@pytest.mark.exhaustive
def test_all_files_come_back(with_witness: Cluster) -> None:
    for node in (with_witness.primary, with_witness.replica, with_witness.nodes[-1]):
        before, (lease,) = files(node), node.processes("lease")
        shutil.rmtree(node.run_path, ignore_errors=True)  # the supervisor may be faster
        node.wait_for(lambda: files(node) == before and not lease.is_running(), "the files are back")  # noqa: B023
        wait_until_healthy(with_witness, node)
        with_witness.primary.tag(node.name)
