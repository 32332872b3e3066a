"""Raft clusters under litefs_run. Failures: tests/faults."""

import psutil
import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.machine import mount_points, unresponsive_url
from tests.support.strangers import strangers
from tests.support.tags import assert_all_have, create_tags

pytestmark = pytest.mark.django_db(databases=[])


def test_listeners(cluster: Cluster) -> None:
    """Only RELAY_PORT has a known address, so server-side request forgery (SSRF) cannot reach LiteFS."""
    node = cluster.primary
    member = node.member
    found = [
        connection.laddr
        for process in (node.litefs_process(), *node.processes("lease"))
        for connection in process.net_connections("tcp")
        if connection.status == psutil.CONN_LISTEN
    ]
    assert len(found) == 4  # LiteFS, the relay for each other node, and RELAY_PORT
    assert {ip for ip, port in found if port != member["RELAY_PORT"]}.isdisjoint({"127.0.0.1", "0.0.0.0", "::", "::1"})


def test_litefs_of_the_primary_is_killed(cluster: Cluster) -> None:
    """The same node can become the primary again: LiteFS restarts within milliseconds."""
    old = cluster.primary
    create_tags(old, "one")
    old.crash_litefs()
    create_tags(cluster.wait_settled(), "two")
    assert_all_have(cluster, "one", "two")
    assert old.found("LiteFS exited: SIGKILL")


def test_switchover_and_failover_with_a_witness(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(witnesses=1, LEASE_TTL=6)
    with unresponsive_url() as proxy:
        for node in cluster.nodes:
            node.environment["HTTP_PROXY"] = proxy  # LiteFS must not use it for the lease process
        cluster.start()
    first, second, witness = cluster.primary, cluster.replica, cluster.nodes[-1]
    assert set(witness.report()["lease"]["voters"]) == set(cluster.members)
    assert witness.succeed("litefs_promote", second.name).splitlines()[-1] == f"{second.name} is the primary now."
    assert cluster.wait_settled() is second
    create_tags(second, "one")

    second.kill()
    assert cluster.wait_primary() is first
    create_tags(first, "two")
    assert first.tags() == ["one", "two"]
    refused = witness.run_command("litefs_promote", second.name)
    assert refused.returncode == 1
    assert f"{first.name} is still the primary." in refused.stdout
    assert str(witness.mount) not in mount_points()
    assert witness.stop() == 0
    witness.assert_nothing_left()


@pytest.mark.slow
def test_flood_of_clients_without_the_secret(cluster: Cluster) -> None:
    """The primary still replicates, and a replica can reconnect."""
    primary, replica = cluster.primary, cluster.replica
    (process,) = primary.processes("lease")
    before = process.memory_info().rss
    with strangers((primary.address, primary.member["RELAY_PORT"])) as counts:
        create_tags(primary, *["before"] * 50)
        replica.kill("litefs")
        create_tags(primary, *["after"] * 50)
        cluster.wait_equal()
    assert sum(counts) > 100
    assert cluster.primary is primary
    assert process.memory_info().rss - before < 30 << 20
