"""litefs_status on the nodes of litefs_run."""

import re
import sqlite3
import threading
from contextlib import closing
from uuid import uuid4

import pytest

from tests.support.cluster import Cluster
from tests.support.commands import reasons, status, status_json
from tests.support.fixtures import MakeCluster
from tests.support.health import wait_until_healthy
from tests.support.messages import NO_ANSWER_WITHIN
from tests.support.node import DATABASE


def test_a_healthy_cluster(cluster: Cluster) -> None:
    primary = cluster.primary
    for node in cluster.nodes:
        wait_until_healthy(node)
        found = status_json(node)
        assert found["reasons"] == []
        nodes = {it["name"]: it for it in found["nodes"]}
        assert list(nodes) == ["node1", "node2", "node3"]
        assert [name for name, it in nodes.items() if it["here"]] == [node.name]
        assert {it["primary"] for it in nodes.values()} == {primary.name}
        assert {it["positions"][DATABASE] for it in nodes.values()} == {str(node.position())}
        (cluster_id,) = {it["cluster_id"] for it in nodes.values()}
        assert re.fullmatch("LFSC[0-9A-F]{16}", cluster_id)
        first = nodes.pop(primary.name)
        assert (first["role"], first["lag"]) == ("primary", 0)
        # The primary sends a heartbeat every second.
        assert all(it["role"] == "replica" and 0 < it["lag"] < 5 for it in nodes.values())


def test_as_a_table(cluster: Cluster) -> None:
    primary, here, other = cluster.primary, *cluster.replicas
    wait_until_healthy(here)
    code, printed = status(here)
    assert code == 0
    assert re.match(r"NODE +ROLE +CANDIDATE +LAG +DATABASE +POSITION\n", printed)
    database = rf"db\.sqlite3 +{primary.position()}"
    for row in (
        rf"{primary.name} +primary +yes +{database}",
        rf"{here.name} \(here\) +replica +yes +\d\.\d\d\d s +{database}",
        rf"{other.name} +replica +yes +\d\.\d\d\d s +{database}",
    ):
        assert re.search(f"^{row}$", printed, re.M), printed
    assert printed.endswith(
        "\n\nLAG is the time since a replica last heard from its primary. Up to 1 s is normal.\n\nHealthy.\n"
    )


@pytest.mark.slow
def test_a_busy_cluster_is_healthy(cluster: Cluster) -> None:
    """The nodes are asked at different times. Writes in between are not a difference."""
    primary, replica, done = cluster.primary, cluster.replica, threading.Event()
    wait_until_healthy(replica)

    def write() -> None:
        with closing(sqlite3.connect(primary.database(), isolation_level=None, timeout=10)) as connection:
            while not done.wait(0.001):
                connection.execute("INSERT INTO cluster_tag (name) VALUES (?)", [uuid4().hex])

    writer = threading.Thread(target=write)
    writer.start()
    try:
        found = [status_json(replica) for _ in range(10)]
    finally:
        done.set()
        writer.join()
    assert [it["reasons"] for it in found] == [[]] * 10
    assert len({it["nodes"][0]["positions"][DATABASE] for it in found}) > 1


@pytest.mark.exhaustive
def test_a_fixed_primary_and_its_nodes_fail(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(election="static", LEASE_TTL=120, SYNCHRONOUS_MODE=False)
    primary, replica, third = cluster.nodes
    wait_until_healthy(replica)
    assert [it["candidate"] for it in status_json(replica)["nodes"]] == [True, False, False]

    url = third.settings.cluster.this_node.relay_url
    with third.paused("supervisor"), third.paused("all"):
        assert reasons(primary) == [
            f"node3: {url}/info {NO_ANSWER_WITHIN} 2 s.",
            "node3: litefs_run does not answer.",
        ]
    with primary.paused("supervisor", "litefs"):
        assert "The primary, node1, does not answer in time." in reasons(replica)
    wait_until_healthy(primary)

    third.stop()
    assert reasons(primary) == [f"node3: {url}/info did not answer: Connection refused."]
    assert re.search(r"^node3 +no answer$", status(primary)[1], re.M)

    primary.stop()
    found = reasons(replica)
    assert found[0].startswith("node1: ")
    assert "No node is primary." in found
