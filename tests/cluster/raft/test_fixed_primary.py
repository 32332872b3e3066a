"""A fixed primary, and a single node without settings. Both run on the code of Raft."""

import re
import shutil

import pytest

from litefs_django.cluster.raft.rules.in_sync import refusal_at_first_start, refusal_without_record
from tests.cluster.run.starting import refusal
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.node import DATABASE, Node
from tests.support.visitor import Visitor


def change_primary(cluster: Cluster, name: str | None) -> None:
    """Stop all nodes in their order, and set PRIMARY. With None, they elect one."""
    for node in cluster.nodes:
        if node.is_running:
            assert node.stop() == 0
        node.litefs.pop("LEADER_ELECTION", None)
        node.litefs.pop("PRIMARY", None)
        if name is not None:
            node.litefs["PRIMARY"] = name
    cluster.election = "raft"  # the harness then looks for the primary


def test_an_acknowledged_write_survives_the_loss_of_the_primary(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(election="static", server="gunicorn")
    old, standby = cluster.primary, cluster.standby
    (other,) = cluster.others(old, standby)
    other.stop()
    with standby.paused("litefs"):  # so the write is only in its spool
        write = Visitor().write(old)
        old.kill("all")
        standby.kill("all")
    change_primary(cluster, standby.name)
    standby.start()
    other.start()
    # No replica can know whether the primary has continued alone.
    standby.wait_for_line(refusal_without_record([old.name]))
    assert not standby.is_primary()
    standby.succeed("litefs_promote", "--accept-data-loss", "--noinput")
    cluster.wait_settled()
    cluster.wait_equal()
    assert standby.tags() == other.tags() == [write.name]


@pytest.mark.slow
def test_of_two_nodes_only_the_primary_has_to_run(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(2, election="static", server="gunicorn")
    primary, replica = cluster.nodes
    primary.start()
    primary.wait_for_line(refusal_at_first_start([replica.name]))
    cluster.start()
    names = [Visitor().write(replica).name]
    primary.kill("all")
    cluster.start()
    names.append(Visitor().write(replica).name)
    assert replica.stop() == 0
    cluster.wait_for(lambda: not primary.standby_names(), "the primary continues alone")
    assert primary.stop() == 0
    primary.start_and_wait()
    names.append(Visitor().write(primary).name)
    cluster.start()
    cluster.wait_equal()
    assert replica.tags() == names
    cluster.wait_for(lambda: replica.run_command("litefs_status").returncode == 0, "the cluster is healthy")


@pytest.mark.slow
def test_a_restarted_primary_waits_for_its_standby(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(2, election="static", tables=False)
    primary, standby = cluster.primary, cluster.standby
    primary.kill("all")
    standby.kill("all")
    primary.start()
    primary.wait_for_line("it waits for its standby")
    assert not primary.is_primary()
    assert f"Start {standby.name}" in primary.run_command("litefs_status").stdout
    primary.succeed("litefs_promote", "--accept-data-loss", "--noinput")
    primary.wait_for(primary.is_primary, "its LiteFS has taken the role")


@pytest.mark.slow
def test_a_primary_with_old_data_does_not_lead(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(2, election="static", server="gunicorn")
    primary, replica = cluster.nodes
    assert primary.stop() == 0
    image = shutil.copytree(primary.data, primary.directory / "image")
    cluster.start()
    write = Visitor().write(primary)
    assert primary.stop() == 0
    shutil.rmtree(primary.data)
    output = refusal(primary)
    assert f"database '{DATABASE}' is missing in" in output
    assert "set LITEFS[\"PRIMARY\"] to 'node2'" in output
    shutil.copytree(image, primary.data, dirs_exist_ok=True)
    assert re.search("is at TXID .* the newer transactions would be lost", refusal(primary))

    # An empty disk does not begin a second cluster while the replica is down.
    assert replica.stop() == 0
    shutil.rmtree(primary.data)
    primary.start()
    primary.wait_for_line(refusal_at_first_start([replica.name]))
    assert not primary.is_primary()
    replica.start_and_wait()
    assert replica.tags() == [write.name]
    assert not primary.is_primary()


@pytest.mark.exhaustive
def test_changes_of_the_primary_and_of_the_election(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(election="static", server="gunicorn")
    names = [Visitor().write(cluster.replica).name]
    for name in (None, "node2", "node1", None):
        cluster.wait_equal()
        is_elected = len(cluster.primary.lease_status()["members"]) > 1
        if is_elected and name and cluster.primary.name != name:
            cluster.promote(cluster.node(name))
        # An elected primary stops last, and a fixed one first.
        cluster.nodes.sort(key=lambda node: node.is_primary() == is_elected)
        change_primary(cluster, name)
        cluster.start()
        assert name in (None, cluster.primary.name)
        assert cluster.primary.lease_status()["members"] == ([name] if name else ["node1", "node2", "node3"])
        names.append(Visitor().write(cluster.replica).name)
    cluster.wait_voting()
    cluster.primary.kill("all")
    assert cluster.wait_settled().tags() == names


@pytest.mark.exhaustive
def test_nodes_with_different_primaries_refuse_each_other(start_cluster: MakeCluster) -> None:
    first, second = start_cluster(2, election="static", tables=False).nodes
    assert second.stop() == 0
    second.litefs["PRIMARY"] = "node2"
    assert "LITEFS[\"PRIMARY\"] is 'node2' on this node, but 'node1' is the primary" in refusal(second)
    with first.paused("lease"):
        second.start()
        second.wait_for_line(refusal_without_record([first.name]))
    second.wait_for_line("LITEFS[\"PRIMARY\"] is 'node1' on node1, but 'node2' on node2")
    assert not second.is_primary()


@pytest.mark.slow
def test_a_single_node_needs_no_setting_and_grows_to_three(make_cluster: MakeCluster) -> None:
    """Its name is that of its host, which a container changes with each start."""
    cluster = make_cluster(server="gunicorn")
    first = cluster.nodes[2]
    listed = first.litefs
    django = first.django
    first.litefs = {key: listed[key] for key in ("BINARY", "MOUNT_PATH", "DATA_PATH", "RUN_PATH", "NODE")}
    assert 'LITEFS["NODES"] is missing, but LITEFS["NODE"] is set.' in refusal(first)
    names = []
    for host in ("before", "after"):
        first.litefs = {key: listed[key] for key in ("BINARY", "MOUNT_PATH", "DATA_PATH", "RUN_PATH")}
        first.django = django | {"HOST_NAME": host}
        first.start_and_wait()
        first.succeed("migrate", "--run-syncdb")
        names.append(Visitor().write(first).name)
        assert "Healthy." in first.succeed("litefs_status")
        first.succeed("litefs_check")
        assert first.stop() == 0
    first.litefs = listed
    for node in cluster.nodes:
        del node.litefs["LEADER_ELECTION"]
    cluster.start("--migrate")
    cluster.wait_equal()
    assert [node.tags() for node in cluster.nodes] == [names] * 3
    cluster.wait_voting()
    cluster.primary.kill("all")
    assert cluster.wait_settled().tags() == names


@pytest.mark.exhaustive
@pytest.mark.parametrize("election", ["raft", "static"])
def test_a_node_does_not_run_alone_without_its_nodes(start_cluster: MakeCluster, election: str) -> None:
    node = start_cluster(2, election=election, tables=False).primary
    assert node.stop() == 0
    alone = Node({"BINARY": node.litefs["BINARY"], "NODE": node.name}, node.directory)
    assert "belongs to a cluster" in refusal(alone)
