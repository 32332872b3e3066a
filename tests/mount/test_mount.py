import pytest

from litefs_django.system.errors import MountError
from litefs_django.system.mount_table import litefs_devices
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.machine import wait_until
from tests.support.node import DATABASE
from tests.support.plain import write


def test_each_node(bare_cluster: Cluster) -> None:
    primary, replica, _ = bare_cluster.nodes
    # The database does not exist yet.
    assert primary.detector.is_primary(DATABASE)
    assert not replica.detector.is_primary(DATABASE)
    assert primary.detector.position(DATABASE) is None

    write(primary, "CREATE TABLE t (value)")
    bare_cluster.wait_equal()
    position = primary.detector.position(DATABASE)
    assert position is not None
    assert position.txid == 1
    assert replica.detector.position(DATABASE) == position
    assert primary.detector.is_primary(DATABASE)
    assert not replica.detector.is_primary(DATABASE)

    assert primary.detector.primary_name() is None
    assert replica.detector.primary_name() == "node1"
    assert primary.detector.lag() == 0.0
    lag = replica.detector.lag()
    assert lag is not None
    assert 0 <= lag < 5


def test_the_mounts_are_known(bare_cluster: Cluster) -> None:
    devices = [node.detector.device() for node in bare_cluster.nodes]
    assert None not in devices
    assert len(set(devices)) == 3
    assert set(devices) <= litefs_devices()


def test_a_dead_mount(bare_cluster: Cluster) -> None:
    replica = bare_cluster.nodes[1]
    before = replica.detector.device()
    replica.kill()
    for ask in (replica.detector.lag, replica.detector.primary_name, lambda: replica.detector.is_primary(DATABASE)):
        with pytest.raises(MountError, match=f"{replica.mount}: Transport endpoint is not connected"):
            ask()
    replica.unmount()
    assert replica.detector.device() is None
    assert before not in litefs_devices()


def test_a_replica_that_was_never_synchronised(make_cluster: MakeCluster) -> None:
    replica = make_cluster(2, bare=True).nodes[1]
    replica.start()
    assert replica.detector.lag() is None
    assert not replica.detector.is_primary(DATABASE)
    wait_until(lambda: replica.detector.primary_name() in (None, "node1"), "it answers")
