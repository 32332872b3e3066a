"""Any majority continues after all nodes have lost power."""

import random
import shutil
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from litefs_django.cluster.raft.in_sync_tracker import InSyncFile
from litefs_django.cluster.raft.raft_file import RAFT_DIRECTORY
from litefs_django.cluster.standby import spool
from litefs_django.litefs.positions import parse_positions
from tests.faults.actions import boot, cut_power, open_transaction
from tests.faults.rounds import empty_disk
from tests.faults.test_in_sync import wait_for_refusal
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.health import problems
from tests.support.node import DATABASE, Node
from tests.support.tags import assert_all_have, create_tags
from tests.support.traffic import Traffic
from tests.support.visitor import Outcome, Visitor, now

# Another test's new mount namespace would keep a disk mounted.
pytestmark = pytest.mark.alone

OPTIONS = {"server": "gunicorn", "network": True, "disks": 128}


def cut_all(cluster: Cluster) -> None:
    cut_power(cluster, cluster.nodes, random.Random(0))
    for node in cluster.nodes:
        boot(cluster, node)


def continue_with(cluster: Cluster, majority: Sequence[Node], traffic: Traffic) -> None:
    """Start these nodes. Each must take writes, and have all that were acknowledged."""
    saved = {write.name for write in traffic.acknowledged()}
    cluster.start(nodes=majority)
    for node in majority:
        cluster.wait_for(lambda node=node: Visitor().tag(node).outcome is Outcome.ACKNOWLEDGED, "a write succeeds")
    cluster.wait_equal()
    for node in majority:
        assert saved <= set(node.tags())
        assert not node.found("accept-data-loss")


@pytest.mark.parametrize("count", [3, 5])
def test_the_primary_never_returns(start_cluster: MakeCluster, count: int) -> None:
    """Reads keep LiteFS on each replica from applying the last writes, so only the spools have them."""
    cluster = start_cluster(count, **OPTIONS)
    primary = cluster.primary
    cluster.wait_for(lambda: len(primary.standby_names()) == count // 2, "it has all standbys")
    with ExitStack() as stack:
        for node in cluster.replicas:
            stack.enter_context(open_transaction(node))
        traffic = stack.enter_context(Traffic([primary]))
        traffic.wait_for_writes(since=now() + 0.5)
        cut_power(cluster, cluster.nodes, random.Random(0))
    for node in cluster.nodes:
        boot(cluster, node)
    standbys = InSyncFile(primary.data / RAFT_DIRECTORY).record.receivers
    # The smallest majority, with a single standby.
    majority = sorted(cluster.others(primary), key=lambda node: node.name in standbys)[: count // 2 + 1]
    continue_with(cluster, majority, traffic)
    assert cluster.primary is majority[-1]
    assert cluster.primary.found(f"{DATABASE} from the spool")


@pytest.mark.django_db(databases=[])
def test_a_standby_with_a_damaged_spool_does_not_take_over(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(witnesses=1)
    primary, standby = cluster.primary, cluster.standby
    with open_transaction(standby):
        create_tags(primary, "only in the spool")
        primary.kill("all")
        standby.kill("all")
    with (standby.data / RAFT_DIRECTORY / spool.NAME).open("r+b") as file:
        file.seek(4096)
        file.write(bytes(4096))
    standby.start()
    wait_for_refusal(standby, "spool is damaged")
    assert "its spool is damaged" in problems(standby)
    cluster.start()
    assert cluster.primary is primary
    assert_all_have(cluster, "only in the spool")
    cluster.wait_for(primary.has_standby, "the standby has a new spool")


@pytest.mark.exhaustive
def test_any_node_stays_down(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(**OPTIONS)
    for lost in ("primary", "standby", "replica"):
        cluster.start()
        cluster.wait_equal()
        primary, standby = cluster.primary, cluster.standby
        down = {"primary": primary, "standby": standby, "replica": cluster.others(primary, standby)[0]}[lost]
        with Traffic(cluster.nodes, pause=0) as traffic:
            cut_all(cluster)
        continue_with(cluster, cluster.others(down), traffic)


def test_an_old_image_of_the_standby_does_not_win(start_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = start_cluster(**OPTIONS)
    primary, standby = cluster.primary, cluster.standby
    (replica,) = cluster.others(primary, standby)
    shutil.copytree(standby.data, tmp_path / "image")
    with Traffic([primary]) as traffic:
        later = primary.position()

        def is_settled() -> bool:
            settled = parse_positions(InSyncFile(replica.data / RAFT_DIRECTORY).record.settled).get(DATABASE)
            return settled is not None and later is not None and settled >= later

        cluster.wait_for(is_settled, "the record has positions that the image lacks")
        cut_all(cluster)
    empty_disk(standby)
    shutil.copytree(tmp_path / "image", standby.data, dirs_exist_ok=True)
    standby.start()
    replica.start()
    wait_for_refusal(standby, "disk lacks data")
    replica.wait_for_line(f"Start {primary.name}.")
    assert not any(node.is_primary() for node in cluster.answering)

    cluster.start()
    assert cluster.primary is primary
    cluster.wait_equal()
    assert {write.name for write in traffic.acknowledged()} <= set(standby.tags())
