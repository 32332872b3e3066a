"""A node that cannot serve does not get the primary role, or passes it on."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from litefs_django.system.errors import SupervisorError
from tests.support.fixtures import MakeCluster
from tests.support.health import problems, wait_until_healthy
from tests.support.machine import free_ports
from tests.support.node import Node
from tests.support.visitor import Visitor


def unplanned_changes(node: Node) -> list[tuple[str, str]]:
    return [(change["previous"], change["reason"]) for change in node.status()["unplanned_changes"]]


@pytest.mark.exhaustive
def test_the_server_of_a_replica_hangs(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(server="gunicorn")
    first, hanging = cluster.primary, cluster.standby
    (second,) = cluster.others(first, hanging)
    with hanging.paused("application"):
        cluster.wait_for(lambda: all(node.status()["failing_servers"] for node in cluster.nodes), "all nodes notice")
        assert f"The server of {hanging.name} has not answered" in problems(second)
        with pytest.raises(SupervisorError, match="has a server that does not answer"):
            cluster.promote(hanging)
        assert first.stop() == 0
        assert cluster.wait_settled() is second

        # As the standby, it alone has the newest data.
        cluster.wait_for(lambda: second.standby_names() == [hanging.name], "it is the standby")
        cluster.start()
        assert not any(map(unplanned_changes, cluster.nodes))
        second.kill("all")
        cluster.wait_for(lambda: unplanned_changes(first), "the role is passed on")
        assert unplanned_changes(first) == [(hanging.name, "application not responding")]
        assert unplanned_changes(hanging) == [(second.name, "")]
        assert Visitor().tag(first).status == 200
    cluster.start()
    wait_until_healthy(first)


def test_only_the_primary_reaches_its_server(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(server="gunicorn", witnesses=1)
    old, new = cluster.primary, cluster.replica
    assert new.stop() == 0
    (closed,) = free_ports(1)
    new.litefs["NODES"] = cluster.members | {old.name: old.member | {"URL": f"http://127.0.0.1:{closed}"}}
    cluster.start()
    changes = cluster.wait_for(lambda: unplanned_changes(new), "the role moves")
    assert changes == [(old.name, "application not responding")]
    assert [Visitor().tag(node).status for node in (old, new)] == [200, 200]
    cluster.wait_for(lambda: f"Seen from {new.name}, the server of {old.name}" in problems(old), "it is reported")


@pytest.mark.exhaustive
def test_a_witness_decides_between_two_clocks(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(server="gunicorn", witnesses=1, clocks=True)
    old, new = cluster.primary, cluster.replica
    cluster.clocks.move(old, -3600)
    assert cluster.wait_for(lambda: unplanned_changes(new), "the role moves")[0][1].startswith("clock differs")
    assert Visitor().tag(new).status == 200
    with pytest.raises(SupervisorError, match="has a wrong clock"):
        cluster.promote(old)


@pytest.mark.exhaustive
def test_a_request_that_waits_for_a_primary_does_not_delay_a_stop(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(
        2, election="static", server="gunicorn", STOP_TIMEOUT=15, FORWARDING_TIMEOUT=60, DRAIN_TIME=2
    )
    assert cluster.primary.stop() == 0
    with ThreadPoolExecutor() as threads:
        write = threads.submit(Visitor().tag, cluster.replica)
        assert cluster.replica.stop() == 0
    assert write.result().status == 503
