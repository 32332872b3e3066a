"""Nodes that were given up with --bootstrap return."""

import pytest

from tests.support.fixtures import MakeCluster
from tests.support.tags import create_tags

pytestmark = pytest.mark.django_db(databases=[])


@pytest.mark.slow
def test_lost_nodes_and_the_survivor_keep_their_writes(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(DRAIN_TIME=0)
    survivor, lost = cluster.primary, cluster.replicas
    survivor.stop()
    # The two restart, as after a power cut. The survivor cannot tell whether that is before or after its recovery.
    primary = cluster.wait_settled(lost)
    for node in sorted(lost, key=lambda node: node is primary):
        node.stop()
    cluster.start(nodes=lost)
    create_tags(cluster.primary, "lost")
    cluster.use_members([survivor])
    survivor.start_and_wait("--bootstrap")
    # It takes over by itself if it stopped before it learned that another node had become the primary.
    promoted = survivor.run_command("litefs_promote", survivor.name, "--accept-data-loss", "--noinput")
    assert promoted.returncode == 0 or f"{survivor.name} is the primary." in promoted.stdout, promoted.stdout
    cluster.wait_primary([survivor])
    create_tags(survivor, "recovered")

    survivor.stop()
    survivor.litefs["NODES"] = cluster.members
    survivor.start_and_wait()
    cluster.wait_for(lambda: not any(node.is_primary() for node in lost), "the lost nodes have no primary")
    assert survivor.lease_status()["members"] == [survivor.name]
    cluster.wait_for(lambda: len(survivor.lease_status()["refused"]) == 2, "the survivor refuses both")
    cluster.wait_primary([survivor])
    create_tags(survivor, "later")
    assert survivor.tags() == ["recovered", "later"]
    assert [node.tags() for node in lost] == [["lost"], ["lost"]]
